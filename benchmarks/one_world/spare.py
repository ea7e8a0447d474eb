"""The pause in each mode when the Trainer script loses one of its two nodes while a spare waits."""

from __future__ import annotations

from pathlib import Path

import click

from benchmarks import network_link
from benchmarks.one_world.faults import ONCE, Recovery, await_recovery, cases, next_fault_step, save_steps
from benchmarks.one_world.trainer_job import (
    LAUNCHERS,
    ONE_WORLD,
    RANKS,
    TORCHRUN,
    VARIABLES,
    TrainerJob,
    training,
)
from benchmarks.report import Case
from procguard.lighthouse.lease import read_lease
from stress.nemesis.hosts import Hosts, host_name

COORDINATOR, VICTIM, SPARE = range(3)
SPARE_START_STEPS = 10
C10D = "--rdzv-backend=c10d", f"--rdzv-endpoint={host_name(COORDINATOR)}", "--rdzv-id=job"


class MultiNodeJob(TrainerJob):
    """Each rank has its own node, which is a set of namespaces."""

    def __init__(self, directory: Path, mode: str, save_steps: int) -> None:
        super().__init__(directory, mode, save_steps)
        self.hosts = Hosts(RANKS + 1, directory)

    def start(self, host: int) -> None:
        command = self.command(f"--nnodes={RANKS}", *(C10D if self.mode == TORCHRUN else ()))
        # Its default is in TMPDIR, which differs between simulated nodes. A spare would then preload less.
        variables = VARIABLES | {"TORCHINDUCTOR_CACHE_DIR": str(self.directory / "inductor")}
        self.launchers.append(self.hosts.start(host, command, variables=variables))

    def launch(self) -> None:
        self.start(COORDINATOR)
        if self.mode != TORCHRUN:
            self.wait(lambda: read_lease(self.directory / "run1") is not None, "a lighthouse")
        self.start(VICTIM)

    def close(self) -> None:
        self.hosts.close()
        super().close()


def lose_node(mode: str) -> Recovery | None:
    with training(mode, save_steps(mode), MultiNodeJob) as job:
        assert isinstance(job, MultiNodeJob)
        job.start(SPARE)
        if mode == ONE_WORLD:
            job.hold_for_standbys()
        job.await_step(job.step + SPARE_START_STEPS)
        job.await_step(step := next_fault_step(job, *ONCE))
        job.hosts.lose(VICTIM)
        recovery = await_recovery(job, step)
    click.echo(f"lost node, {mode}: {recovery}", err=True)
    return recovery


def measure(*, quick: bool) -> list[Case]:
    if not network_link.is_available():
        raise click.UsageError("--part spare creates network namespaces. Run it as root, with iproute2.")
    return [case for mode in LAUNCHERS for case in cases(mode, {"lost node": [lose_node(mode)]})]
