"""Jobs on ``Hosts`` that get the faults of ``schedule``."""

from __future__ import annotations

import time
from abc import abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager

from stress.nemesis.bucket.job import BucketJob
from stress.nemesis.directory import Directory
from stress.nemesis.hosts import host_name
from stress.nemesis.node_loss.job import STEPS_BEFORE_LOSS, TAKEOVER_S, NodeJob
from stress.nemesis.overlap import disk
from stress.nemesis.plan import Feature
from stress.nemesis.record import Failures

OVERLAP_S = 2.0
DELAY_MAX_S = 1.5
"""Less than ``OVERLAP_S``, because the injector may be late on a busy machine."""
STORAGE_FAULT_S = (12.0, 20.0)
"""Longer than the lighthouse's lease."""


class OverlapJob(NodeJob):
    """Injects two faults in one episode."""

    @abstractmethod
    def _storage_fault(self) -> AbstractContextManager[None]:
        """Begin the fault on entry. On exit, let it take its course, and then end it."""

    def inject(self, fault: str) -> None:
        """Inject both faults, and wait until the job trains at the size that remains."""
        if Feature.SPARE in self.plan.features:
            self.launch()
            self.wait(lambda: "a spare" in self._output(), "the spare to join")
        self.recover(STEPS_BEFORE_LOSS)
        self.wait(lambda: self._host() is not None, "a running node to hold the lease")
        victims = self._victims()
        self.sleep(self.random.uniform(0, 2 * self.plan.settings.pace_s))  # to hit any phase of a step
        self.episode.ended = time.monotonic()
        self.begin(fault)
        began, (first, second) = self.episode.began, fault.split("+")
        self.episode.holders = set().union(*self._training.values())
        with ExitStack() as storage:
            self._start(first, victims, storage)
            time.sleep(max(0.0, began + self.random.uniform(0, DELAY_MAX_S) - time.monotonic()))
            self.check(time.monotonic() - began < OVERLAP_S, "the injector started the second fault too late")
            self._start(second, victims, storage)
            if "host" in fault:
                self.record.pauses.append((began, time.monotonic() + TAKEOVER_S))
        self._settle()
        if self.episode.destroys_state:
            self.record.pauses.append((began, time.monotonic()))

    def _victims(self) -> dict[str, int]:
        host = self._host()
        assert host is not None
        others = sorted(self._training.keys() - {host})
        apart = [node for node in others if self._training[node] != self._training[host]]
        return {"host": host, "other": self.random.choice(apart or others)}

    def _start(self, fault: str, victims: dict[str, int], storage: ExitStack) -> None:
        action, _, victim = fault.partition("-")
        if not victim:
            self.log(f"{action} begins")
            storage.callback(self.log, f"{action} has ended")
            storage.enter_context(self._storage_fault())
            return
        node = victims[victim]
        self.log(f"{action} {host_name(node)}, which runs replicas {sorted(self._training[node])}")
        self.episode.killed |= self._training[node]
        if action == "lose":
            self._lose_node(node)
        else:
            self._signaled.add(node)
            self._hosts.terminate(node)
            if any("-" not in each for each in self.episode.fault.split("+")):
                # A replica that is to write the last checkpoint dies of the storage's error.
                self.record.failures.append(Failures((host_name(node),), 0, len(self._training[node])))

    def _settle(self) -> None:
        self.wait(lambda: self._signaled.isdisjoint(self.launchers()), "the signaled nodes to exit")
        self.recover()


class DiskJob(OverlapJob):
    """Its checkpoint directory is a file system of its own. The job must recover while that is full."""

    def __init__(self, directory: Directory, stack: ExitStack) -> None:
        stack.enter_context(disk.mounted(directory.checkpoints))
        super().__init__(directory, stack)

    def check_end(self) -> None:
        """The last step is saved."""
        last = self.directory.checkpoints / f"step-{self.record.last_step:09d}.dcp"
        self.check(last.exists(), f"{last.name} was not saved")

    @contextmanager
    def _storage_fault(self) -> Iterator[None]:
        with disk.kept_full(self.directory.checkpoints):
            yield
            self.sleep(self.random.uniform(*STORAGE_FAULT_S))
            self._settle()


class OutageJob(BucketJob, OverlapJob):
    """It may pause during the outage if it needs the lease: for a takeover, or to fence off a silent node."""

    @contextmanager
    def _storage_fault(self) -> Iterator[None]:
        self._server.kill()
        yield
        self.sleep(self.random.uniform(*STORAGE_FAULT_S))
        self._server.start()
        if "term-other" not in self.episode.fault:
            self.record.pauses.append((self.episode.began, time.monotonic() + TAKEOVER_S))
            self.wait(lambda: "the lease in" in self._output(), "the console to name the outage")
