"""The benchmarks that ``make bench`` runs, and their flags."""

from __future__ import annotations

from typing import NamedTuple


class Benchmark(NamedTuple):
    """A module of ``benchmarks``, run once with each of the ``flags``.

    Attributes:
        name: the name of the report. ``module.part`` gives a part its own report, with its own commit.
        minutes: the approximate total duration on two idle cores.
    """

    name: str
    minutes: float
    flags: tuple[str, ...] = ("",)

    @property
    def module(self) -> str:
        return self.name.partition(".")[0]


ONE_WORLD_PARTS = {
    "crash": 6,
    "replicas": 3,
    "spare": 3,
    "step": 9,
    "timeouts": 16,
    "lost_node": 8,
    "snapshots": 3,
    "streams": 1,
    "resume": 2,
    "peers.loop": 29,
    "peers.trainer": 18,
    "peers.step": 7,
}
"""The minutes that each part takes."""
SUITE = (
    Benchmark("failure_cost", 1.5),
    Benchmark("node_loss", 8, ("--trials 3",)),
    Benchmark("end_to_end", 8),
    Benchmark("vs_torchft", 7, ("--settings default --settings tuned",)),
    Benchmark("gray", 4),
    Benchmark("corruption", 6),
    Benchmark("loss_curve", 4),
    Benchmark("streaming", 1),
    Benchmark("warm_restart", 3),
    Benchmark("checkpoint", 12),
    Benchmark("many_ranks", 2),
    Benchmark("monitoring", 1),
    Benchmark("detection", 2.5, ("--kills 6",)),
    Benchmark("step_cost", 2),
    Benchmark("many_tensors", 3),
    Benchmark("large_states", 3),
    Benchmark("ddp", 2.5, ("--mib 25 --mib 100 --turns 5", "--mib 400 --turns 4")),
    Benchmark("hsdp", 13),
    Benchmark("network", 4),
    Benchmark("frameworks", 4, ("--turns 10",)),
    *(
        Benchmark(f"one_world.{part}", minutes, (f"--part {part}",))
        for part, minutes in ONE_WORLD_PARTS.items()
    ),
    Benchmark("resume_memory", 1),
    Benchmark("resume_check", 0.4),
    Benchmark("step", 0.5),
    Benchmark("state_check", 0.2),
    Benchmark("quorum", 1.5, ("--rounds 20",)),
    Benchmark("ingest", 3.7, ("--keys --rounds 5 --beats 200000 --turns 3 --windows 2",)),
    Benchmark("scale", 1.2, ("--windows 2 --deaths 30",)),
    Benchmark("flood", 3),
    Benchmark("heal", 2),
    Benchmark("train_loops", 1.2, ("--variant workers --variant torchft --kills 5",)),
    Benchmark("vs_supervisors", 3.5, ("--kills 20 --window 30",)),
    Benchmark("restart", 0.8, ("--kills 40 --window 20",)),
    Benchmark("agent", 11),
    Benchmark("torchrun", 0.7, ("--rounds 10",)),
    Benchmark("web", 1.2, ("--commands 30 --window 2",)),
)
