"""Follows a running job through its journal, and records the faults and violations of the run."""

from __future__ import annotations

import random
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

from procguard.containment.error_log import HEADLINE
from stress.nemesis import account, processes
from stress.nemesis.directory import Directory, publish
from stress.nemesis.hosts import base_environment
from stress.nemesis.record import Episode, Event, Kind, Record

POLL_S = 0.1
STEPS_TO_FINISH = 6
METRICS_DELAY_S_MAX = 15.0
_SCRAPE = """
import http.client, sys
connection = http.client.HTTPConnection("127.0.0.1", int(sys.argv[1]), timeout=10)
connection.request("GET", "/metrics")
print(connection.getresponse().read().decode())
"""


class Abandoned(Exception):
    """The job is in a state in which further faults would be meaningless."""


class ObservedJob(ABC):
    """A running job. Every wait has a deadline, and raises ``Abandoned`` when it expires."""

    def __init__(self, directory: Directory) -> None:
        self.directory, self.plan, self.record = directory, directory.read_plan(), Record()
        self.layout, self.random = self.plan.layout, random.Random(self.plan.seed)

    @abstractmethod
    def launchers(self) -> Collection[int]:
        """Return the nodes whose launchers are running, and record the exits of the others."""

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

    def finish_with_metrics(self, prefix: list[str], port: int) -> None:
        """End the training, and record the metrics of the node that ``prefix`` runs commands on."""
        self.directory.hold_exit.touch()
        step, found = self.schedule_end(), None
        self.wait(lambda: self.events("final"), "the last step")
        deadline = time.monotonic() + METRICS_DELAY_S_MAX
        while (found is None or found.step != step) and time.monotonic() < deadline:
            self.sleep(1.0)
            found = account.in_metrics(_output_of([*prefix, sys.executable, "-c", _SCRAPE, str(port)]))
        self.directory.hold_exit.unlink()
        self.check(found, "/metrics does not describe the job")
        self.record.accounts += [found] if found else []

    def check_accounts(self, console: str, checkpoint_dir: str | None, *, is_partial: bool = False) -> None:
        """Compare the last lines, the report and the metrics with ``record.failures``."""
        record, last_lines = self.record, account.in_console(console)
        self.check(last_lines, "no node has printed that the job finished")
        self.check(HEADLINE not in console, HEADLINE)
        if is_partial or any(each.relaunched for each in record.episodes):
            # Only the report covers the earlier launches.
            steps = {each.step for each in (*last_lines, *record.accounts)}
            self.check(steps == {record.last_step}, f"the job ends at {steps} instead of {record.last_step}")
            record.accounts, last_lines = [], []
        record.accounts += last_lines
        if checkpoint_dir is not None:
            report = _output_of(["procguard", "report", checkpoint_dir, "--json"])
            self.check(report, "procguard report has failed")
            record.accounts += [account.in_report(report)] if report else []
        self.log(f"injected {record.failures}; stated {record.accounts}")
        for problem in account.violations(record.accounts, record.failures, record.last_step or 0, console):
            self.check(False, problem)

    def wait(self, condition: Callable[[], object], what: str, poll_s: float = POLL_S) -> None:
        """Wait until ``condition`` holds. Fails early if the job has ended."""
        began = time.monotonic()
        while True:
            has_ended = not self.launchers() and not processes.find()  # the end may be the condition
            if condition():
                return
            if has_ended:
                raise Abandoned(f"the job ended while waiting for {what}")
            if (waited := time.monotonic() - began) > self.plan.settings.timeout_s:
                raise Abandoned(f"waited {waited:.0f} s for {what}")
            time.sleep(poll_s)

    def sleep(self, seconds: float) -> None:
        """Sleep, while recording the launchers' exits."""
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            self.launchers()
            time.sleep(POLL_S)


def _output_of(command: list[str]) -> str:
    return subprocess.run(
        command, env=base_environment(), stdout=subprocess.PIPE, text=True, check=False
    ).stdout
