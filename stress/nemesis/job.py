"""The interface through which faults observe a running job, inject failures and wait for its recovery."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager

from stress.nemesis import processes, status
from stress.nemesis.cluster import Cluster
from stress.nemesis.directory import Directory, Order, Point, publish
from stress.nemesis.observed_job import ObservedJob

STATUS_POLL_S = 2.0
"""Each ``procguard status`` is a new process."""

STEPS_UNTIL_LEASE = 4
"""The healing step, the two steps that verify it, and the step that obtains the lease."""


class Job(ObservedJob):
    """A job whose processes the injector can signal individually."""

    def __init__(self, directory: Directory, stack: ExitStack) -> None:
        super().__init__(directory)
        self.cluster = Cluster(self.plan, directory, self.record.exits, stack)

    def launchers(self) -> dict[int, int]:
        """See ``Cluster.launchers``."""
        return self.cluster.launchers()

    def ranks(self, *replicas: int) -> list[int]:
        """Return the process IDs of the replicas' latest ranks."""
        starts = (event for replica in replicas for event in self.events("start", replica, since=0.0))
        return [pid for _, pid in sorted({(each.replica, each.rank): each.pid for each in starts}.items())]

    def victim(self) -> int:
        """Select a replica."""
        replica = self.random.choice(self.replicas)
        self.log(f"victim: replica {replica}")
        return replica

    def kill(self, *replicas: int, number: int = signal.SIGKILL) -> None:
        """Terminate one rank of each replica."""
        self.episode.killed.update(replicas)
        processes.send(number, [self.random.choice(self.ranks(replica)) for replica in replicas])

    def order(self, replica: int, point: Point, order: Order, rank: int | None = None) -> None:
        """Leave an order for a rank, by default a random one."""
        rank = self.random.randrange(self.layout.ranks) if rank is None else rank
        publish(self.directory.order(replica, rank, point), order)

    def inject(self, point: Point, order: Order, *, is_fatal: bool = False) -> int:
        """Give a random replica a fault order, wait until it has carried it out, and return the replica."""
        replica = self.victim()
        if is_fatal:
            self.episode.killed.add(replica)
        self.order(replica, point, order)
        self.wait(lambda: self.events("obeyed", replica), f"replica {replica} to reach the {point} point")
        return replica

    @contextmanager
    def suspended(self, pids: Iterable[int]) -> Iterator[None]:
        """Suspend these processes for the duration of the context."""
        pids = list(pids)
        processes.send(signal.SIGSTOP, pids)
        yield
        processes.send(signal.SIGCONT, pids)

    def wait_for_restart(self, replica: int, since: float | None = None) -> None:
        """Wait until a new process of the replica has started."""
        self.wait(lambda: self.events("start", replica, since), f"replica {replica} to restart")

    def wait_for_commit_without(self, *replicas: int) -> None:
        """Wait until the others have continued alone."""
        since, members = time.monotonic(), len(self.replicas) - len(replicas)

        def has_continued() -> bool:
            commits = self.events("commit", since=since)
            return any(each.replica not in replicas and each.members <= members for each in commits)

        self.wait(has_continued, f"a commit without replicas {list(replicas)}")

    def recover(self, steps: int = 2) -> None:
        """Wait until all expected replicas have committed new steps together."""
        since, replicas = time.monotonic(), self.replicas

        def has_recovered(replica: int) -> bool:
            commits = self.events("commit", replica, since)
            together = [each for each in commits if each.began >= since and each.members >= len(replicas)]
            return len(together) >= steps * self.layout.ranks

        self.wait(lambda: all(map(has_recovered, replicas)), f"replicas {replicas} to train together")
        self.log(f"replicas {replicas} train at step {self.step()}")

    def wait_for_lease(self) -> None:
        """Wait until the replicas can train without the lighthouse, which verifies the steps after a heal."""
        self.recover(steps=STEPS_UNTIL_LEASE)

    def wait_for_exit(self) -> None:
        """Wait until all launchers have exited and have left no process behind."""
        self.wait(lambda: not self.cluster.launchers(), "procguard-run to exit")
        self.wait(lambda: not self.cluster.leftovers(), "the launcher's descendants to exit")

    def status(self) -> str:
        """Return the output of ``procguard status --json``."""
        return self.cluster.procguard("status", "--json")

    def expect_blame(self, *replicas: int) -> None:
        """Wait until ``procguard status`` shows these replicas as failed, quarantined or waited for."""

        def is_named() -> bool:
            output = self.status()
            elapsed = time.monotonic() - self.episode.began
            return all(status.blames(output, replica, elapsed) for replica in replicas)

        self.wait(is_named, f"status to name replicas {list(replicas)}", STATUS_POLL_S)
