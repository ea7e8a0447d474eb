"""The interface through which faults observe a running job, inject failures and wait for its recovery."""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager

from nemesis import processes, status
from nemesis.cluster import Cluster
from nemesis.directory import Directory, Order, Point, publish
from nemesis.record import Episode, Event, Kind, Record

POLL_S = 0.1
STATUS_POLL_S = 2.0
"""Each ``procguard status`` is a new process."""
STEPS_TO_FINISH = 6


class Abandoned(Exception):
    """The job is in a state in which further faults would be meaningless."""


class Job:
    """A running job. Every wait has a deadline, and raises ``Abandoned`` when it expires."""

    def __init__(self, directory: Directory, stack: ExitStack) -> None:
        self.directory, self.plan, self.record = directory, directory.read_plan(), Record()
        self.layout, self.random = self.plan.layout, random.Random(self.plan.seed)
        self.cluster = Cluster(self.plan, directory, self.record.exits, stack)

    @property
    def episode(self) -> Episode:
        """The record of the current fault."""
        return self.record.episodes[-1]

    @property
    def replicas(self) -> list[int]:
        """The replicas that are expected to train."""
        return sorted(set(range(self.layout.replicas)) - self.record.disabled)

    def begin(self, name: str) -> None:
        """Start an episode, and mark it in the console log."""
        offset = self.directory.console.stat().st_size
        self.record.episodes.append(
            Episode(name, time.monotonic(), set(self.replicas), console_offset=offset)
        )
        self.log(f"begins at step {self.step()}")

    def log(self, text: str) -> None:
        """Write a line to the injector's log, and also to the job's console log as a marker."""
        line = f"{time.monotonic():.1f} [{self.episode.fault}] {text}"
        print(line, flush=True)
        with self.directory.console.open("a") as console:
            print("#####", line, file=console)

    def check(self, holds: object, problem: str) -> None:
        """Record ``problem`` as a violation if ``holds`` is false."""
        if not holds:
            self.record.problems.append(f"{self.episode.fault}: {problem}")
            self.log(f"VIOLATION: {problem}")

    def events(self, kind: Kind, replica: int | None = None, since: float | None = None) -> list[Event]:
        """Return the events since a time, by default since the current fault began."""
        since = self.episode.began if since is None else since
        found = (event for event in self.directory.events() if event.kind == kind and event.time >= since)
        return [event for event in found if replica in (None, event.replica)]

    def step(self) -> int:
        """Return the step that was committed last."""
        commits = self.events("commit", since=0.0)
        return commits[-1].step if commits else 0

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

    @contextmanager
    def unable_to_commit(self) -> Iterator[None]:
        """Exclude this period from the stall limit."""
        began = time.monotonic()
        try:
            yield
        finally:
            self.record.pauses.append((began, time.monotonic()))

    def schedule_end(self) -> int:
        """Make the job finish in a few steps. Returns its last step."""
        if self.record.last_step is None:
            self.record.last_step = self.step() + STEPS_TO_FINISH
            publish(self.directory.last_step, self.record.last_step)
        return self.record.last_step

    def wait(self, condition: Callable[[], object], what: str, poll_s: float = POLL_S) -> None:
        """Wait until ``condition`` holds. Fails early if the job has ended."""
        began = time.monotonic()
        while True:
            is_running = self.cluster.launchers()
            if condition():
                return
            if not is_running and not processes.find():
                raise Abandoned(f"the job ended while waiting for {what}")
            if (waited := time.monotonic() - began) > self.plan.settings.timeout_s:
                raise Abandoned(f"waited {waited:.0f} s for {what}")
            time.sleep(poll_s)

    def sleep(self, seconds: float) -> None:
        """Sleep, while recording the launchers' exits."""
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            self.cluster.launchers()
            time.sleep(POLL_S)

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
