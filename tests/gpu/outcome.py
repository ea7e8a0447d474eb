"""What a job leaves in its directory."""

from __future__ import annotations

import json
import signal
from dataclasses import asdict, dataclass
from functools import cached_property
from pathlib import Path

from benchmarks.gpu import timeline, watch

STACK_SIGNAL = signal.SIGRTMIN + 7
"""Makes a worker write its stacks to a file."""
TIMED_OUT = "timeout"


@dataclass(frozen=True)
class WorkerResult:
    """The end of one worker's training.

    Attributes:
        weights: a hash.
        checksums: a sum of one parameter after each step of the last attempt, to find the first wrong step.
        changes: how training has changed each parameter, for jobs whose rounding may differ.
    """

    weights: str
    is_finite: bool
    checksums: dict[str, float]
    changes: list[float]
    optimizer_devices: list[str]
    has_expandable_segments: bool
    peak_mib: int

    def write(self, directory, worker):
        (directory / f"result-{worker}.json").write_text(json.dumps(asdict(self)))


@dataclass(frozen=True)
class Outcome:
    """A job that has ended. ``codes`` has the exit code of each launcher, or ``TIMED_OUT``."""

    directory: Path
    codes: list[int | str]

    @cached_property
    def console(self):
        return "".join(path.read_text(errors="replace") for path in sorted(self.directory.glob("*.log")))

    @cached_property
    def results(self):
        """Each worker's result, by the worker's name."""
        return {
            path.stem.removeprefix("result-"): WorkerResult(**json.loads(path.read_text()))
            for path in sorted(self.directory.glob("result-*.json"))
        }

    @cached_property
    def events(self):
        return timeline.read(self.directory)

    @cached_property
    def recoveries(self):
        return timeline.recoveries([*self.events, *watch.detections(self.directory / "logs")])

    def events_of(self, kind):
        return [event for event in self.events if event.kind == kind]

    def launcher_events(self, name):
        """Return the fields of each event with this name that the launchers have logged since the fault.

        An earlier diagnosis is about something else, such as slow imports.
        """
        since_ms = min((int(fault.at * 1000) for fault in self.events_of(timeline.FAULT)), default=0)
        entries = [entry for entry in watch.launcher_log(self.directory / "logs") if entry["name"] == name]
        return [entry["metadata"] for entry in entries if entry["timestamp"] >= since_ms]
