"""The job configurations in which ``benchmarks.train_loops`` measures failure notifications."""

from __future__ import annotations

from typing import NamedTuple

PROCGUARD = ("-m", "benchmarks.loops.trainer")
TORCHFT = ("-m", "procguard.adapters.torchft", "-m", "benchmarks.loops.torchft_trainer")


class Variant(NamedTuple):
    """A job of ``groups`` replica groups, each with ``ranks`` processes.

    With ``by_torchrun``, torchrun starts each group and restarts it when one of its ranks exits.
    """

    name: str
    flags: tuple[str, ...] = ()
    program: tuple[str, ...] = PROCGUARD
    groups: int = 3
    ranks: int = 1
    by_torchrun: bool = False


VARIANTS = {
    variant.name: variant
    for variant in (
        Variant("workers"),
        Variant("four-workers", ("--workers=4",)),
        Variant("loader-first", ("--loader-first",)),
        Variant("spawn", ("--start-method=spawn",)),
        Variant("forkserver", ("--start-method=forkserver",)),
        Variant("forking-thread", ("--forking-thread",)),
        Variant("ranks", groups=2, ranks=2, by_torchrun=True),
        Variant("torchft", program=TORCHFT, by_torchrun=True),
    )
}
