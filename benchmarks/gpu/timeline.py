"""Records the events of a training job, and splits each recovery into its phases.

A script calls ``record``, and ``watch`` adds the events that only an outside process can see. All times are
Unix times, which the launchers' logs also use. This module imports only the standard library, so that a
script can record its start before it imports PyTorch.
"""

from __future__ import annotations

import json
import math
import os
import statistics
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

START = "start"
"""The script has begun, and has yet to import its packages."""
SETUP = "setup"
"""The script has built its model and optimizer, and has yet to load its saved state."""
LOADED = "loaded"
"""The script is about to run its first step."""
STEP = "step"
"""The script has finished ``step``, which counts from 1."""
FAULT = "fault"
"""The script is about to inject a fault, whose name is the ``detail``."""
DETECTED = "detected"
"""The launcher has noticed a failure."""
EXITED = "exited"
"""The worker with this ``pid`` no longer runs, and has released its memory."""
KILL = "kill"
"""The ``detail`` of a fault that ends its worker immediately."""


class Event(NamedTuple):
    at: float
    kind: str
    rank: str = ""
    pid: int = 0
    step: int = 0
    detail: str = ""


@dataclass(frozen=True)
class Recovery:
    """The consecutive phases between a fault and the first step that the job had not finished before.

    Attributes:
        detection_s: until the launcher notices, without the time that a killed worker takes to exit. Zero
            without a ``DETECTED`` event, in which case the next two phases include it.
        exit_s: until all old workers are gone. Zero without ``EXITED`` events.
        checks_s: until the new scripts begin, including the rendezvous and any attempts that failed.
        setup_s: the script's imports, and the creation of its model.
        loading_s: until the first step begins.
        compilation_s: what the first step takes beyond ``step_s``, also in an eager script.
        repeated_s: the time that the repeated steps take.
        step_s: the median step before the fault. It is no phase.
        attempts: how often the workers were started, which is 1 unless a restart failed.
    """

    fault: Event
    detection_s: float
    exit_s: float
    checks_s: float
    setup_s: float
    loading_s: float
    compilation_s: float
    repeated_s: float
    repeated_steps: int
    step_s: float
    attempts: int

    @property
    def phases(self) -> dict[str, float]:
        """The seconds of each phase, by name."""
        return {
            "detection": self.detection_s,
            "exit": self.exit_s,
            "checks": self.checks_s,
            "setup": self.setup_s,
            "loading": self.loading_s,
            "compilation": self.compilation_s,
            "repeated steps": self.repeated_s,
        }

    @property
    def lost_s(self) -> float:
        return sum(self.phases.values())


def record(directory: Path | str, kind: str, step: int = 0, detail: str = "", rank: str = "") -> None:
    """Append an event of this process. ``rank`` defaults to ``RANK``, and must be unique across replicas."""
    rank = rank or os.environ.get("RANK", "0")
    append(directory, rank, Event(time.time(), kind, rank, os.getpid(), step, detail))


def append(directory: Path | str, writer: str, event: Event) -> None:
    """Append an event to the file of ``writer``, where it survives a kill of this process."""
    with Path(directory, f"timeline-{writer}.jsonl").open("a", encoding="utf-8") as file:
        file.write(json.dumps(event._asdict()) + "\n")


def read(directory: Path | str) -> list[Event]:
    """Return the events of all writers in order of time. The job may still be running."""
    events = []
    for path in Path(directory).glob("timeline-*.jsonl"):
        complete_lines = path.read_text("utf-8").split("\n")[:-1]
        events += [Event(**json.loads(line)) for line in complete_lines]
    return sorted(events)


def recoveries(events: Iterable[Event]) -> list[Recovery]:
    """Return the phases of each fault after which new workers reached a new step before the next fault."""
    ordered = sorted(events)
    faults = [event for event in ordered if event.kind == FAULT]
    found = []
    for fault in faults:
        next_fault_at = min((other.at for other in faults if other.at > fault.at), default=math.inf)
        before = [event for event in ordered if event.at <= fault.at]
        after = [event for event in ordered if fault.at < event.at <= next_fault_at]
        if recovery := _split(fault, before, after):
            found.append(recovery)
    return found


def _split(fault: Event, before: Sequence[Event], after: Sequence[Event]) -> Recovery | None:
    old_steps = [event for event in before if event.kind == STEP and event.rank == fault.rank]
    reached = max((event.step for event in old_steps), default=0)
    starts = [event for event in after if event.kind == START]
    new_pids = {event.pid for event in starts}
    new_steps = [event for event in after if event.kind == STEP and event.pid in new_pids]
    progress = next((event for event in new_steps if event.step > reached), None)
    if progress is None:
        return None

    starts = [event for event in starts if event.at < progress.at]
    workers = {event.rank: event.pid for event in starts}  # each rank's last attempt
    attempt = [event for event in after if event.pid in workers.values() and event.at <= progress.at]
    started_at = _last(attempt, START, fault.at)
    set_up_at = _last(attempt, SETUP, started_at)
    loaded_at = _last(attempt, LOADED, set_up_at)
    first_step = next(event for event in new_steps if event.pid == progress.pid)
    detection_s, stopped_at = _stop(fault, after, restarted_at=starts[0].at)
    step_s = _median_step_s(old_steps)
    return Recovery(
        fault=fault,
        detection_s=detection_s,
        exit_s=stopped_at - fault.at - detection_s,
        checks_s=started_at - stopped_at,
        setup_s=set_up_at - started_at,
        loading_s=loaded_at - set_up_at,
        compilation_s=max(0.0, first_step.at - loaded_at - step_s),
        repeated_s=progress.at - first_step.at,
        repeated_steps=max(0, reached + 1 - first_step.step),
        step_s=step_s,
        attempts=sum(event.rank == progress.rank for event in starts),
    )


def _stop(fault: Event, after: Sequence[Event], restarted_at: float) -> tuple[float, float]:
    """Return the seconds of detection, and when the failure was detected and all old workers were gone."""
    new_pids = {event.pid for event in after if event.kind == START}
    detections = (event.at for event in after if event.kind == DETECTED and event.at < restarted_at)
    detected_at = next(detections, fault.at)
    # Exits are polled, so one can be recorded just after a quick restart.
    exited_at = {
        event.pid: min(event.at, restarted_at)
        for event in after
        if event.kind == EXITED and event.pid not in new_pids
    }
    # A launcher cannot see a kill before the kernel has released the worker's memory.
    visible_at = exited_at.get(fault.pid, fault.at) if fault.detail == KILL else fault.at
    return max(0.0, detected_at - visible_at), max([detected_at, *exited_at.values()])


def _last(events: Iterable[Event], kind: str, earliest: float) -> float:
    """Return when the slowest rank recorded ``kind``, but no time before ``earliest``."""
    return max([earliest, *(event.at for event in events if event.kind == kind)])


def _median_step_s(steps: Sequence[Event]) -> float:
    durations = [later.at - earlier.at for earlier, later in pairwise(steps) if earlier.pid == later.pid]
    return statistics.median(durations) if durations else 0.0
