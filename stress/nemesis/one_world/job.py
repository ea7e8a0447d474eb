"""A job without replicas on ``Hosts``, which gets the faults of ``schedule``."""

from __future__ import annotations

from contextlib import ExitStack

from stress.nemesis.hosts import host_name
from stress.nemesis.one_world import torchrun
from stress.nemesis.oracle import REPEATED_BY_DEFAULT_MAX
from stress.nemesis.overlap.job import DiskJob
from stress.nemesis.record import Failures


class WorldJob(DiskJob):
    """It can train only with all its nodes, so each one that leaves is replaced."""

    def inject(self, fault: str) -> None:
        """First train so far that the oracle can tell a resume from a restart at step 0."""
        self.recover(REPEATED_BY_DEFAULT_MAX)
        super().inject(fault)

    def write_reference(self) -> None:
        """Train as far as the job has come, with torchrun and without ProcGuard."""
        last = max((each.step for each in self.events("commit", since=0.0)), default=0)
        self.check(
            last and torchrun.train(self.directory, last), "the reference did not train under torchrun"
        )

    def _start(self, fault: str, victims: dict[str, int], storage: ExitStack) -> None:
        action, _, victim = fault.partition("-")
        if action != "crash":
            super()._start(fault, victims, storage)
            return
        host = host_name(victims[victim])
        commit = [each for each in self.events("commit", since=0.0) if each.host == host][-1]
        self.log(f"crash rank {commit.rank} on {host}")
        self.episode.killed |= self._training[victims[victim]]
        self._hosts.kill(victims[victim], commit.pid)
        # After a fault that stops the workers, the rank may have been exiting already.
        may_miss = self.episode.fault.startswith(("term", "drain"))
        self.record.failures.append(Failures((host,), least=0 if may_miss else 1))

    def _settle(self) -> None:
        self.wait(lambda: self._signaled.isdisjoint(self.launchers()), "the signaled nodes to exit")
        for _ in range(self.layout.nodes - len(self.launchers())):
            self.launch()
        self.recover()
