"""The files through which the injector and the workers of one run communicate."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Literal, TypeVar

import msgspec

from stress.nemesis.plan import Plan
from stress.nemesis.record import Event

T = TypeVar("T")
Point = Literal["data", "compute", "vote", "serve", "load", "copy", "write"]
Action = Literal[
    "kill",
    "hang",
    "hang_gil",
    "raise",
    "raise_with_thread",
    "oom",
    "report",
    "nan",
    "nan_weight",
    "wrong",
    "stop_job",
    "slow",
    "suspend",
    "block",
    "mismatch",
]


class Order(msgspec.Struct):
    """A fault that a rank injects into itself when it next reaches a given point of the training script."""

    action: Action
    from_step: int = 0
    delay_s: float = 0.0
    """The delay of a ``kill``. The rank keeps running until then."""
    repeat: bool = False
    started_after: float = 0.0
    """A worker that has started before this time ignores the order."""


class Directory:
    """One run's directory, which is kept if the run fails."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.plan = path / "plan.json"
        self.record = path / "record.json"
        self.journal = path / "journal.jsonl"
        self.console = path / "console.log"
        self.status = path / "status.log"
        self.log = path / "nemesis.log"
        self.last_step = path / "last_step.json"
        self.checkpoints = path / "checkpoints"
        self.reference = path / "reference"
        self.hang_lock = path / "hang.lock"
        self.pause = path / "pause"
        self.hold_exit = path / "hold_exit"
        self._events: list[Event] = []
        self._offset = 0

    def order(self, replica: int, rank: int, point: Point) -> Path:
        """Return the path of a rank's order."""
        return self.path / f"order.{replica}.{rank}.{point}"

    def host_order(self, host: str, point: Point) -> Path:
        """Return the path of the order for whichever rank runs on a host."""
        return self.path / f"order.{host}.{point}"

    def cancel_orders(self) -> None:
        """Remove all pending and repeating orders."""
        for path in self.path.glob("order.*"):
            path.unlink(missing_ok=True)

    def read_plan(self) -> Plan:
        """Return the plan of this run."""
        return msgspec.json.decode(self.plan.read_bytes(), type=Plan)

    def append(self, event: Event) -> None:
        """Add to the journal with a single write, so that concurrent lines do not mix."""
        with self.journal.open("ab", buffering=0) as journal:
            journal.write(msgspec.json.encode(event) + b"\n")

    def events(self) -> list[Event]:
        """Return the journal so far."""
        with self.journal.open("rb") as journal:
            journal.seek(self._offset)
            data = journal.read()
        complete = data[: data.rfind(b"\n") + 1]
        self._offset += len(complete)
        self._events += [msgspec.json.decode(line, type=Event) for line in complete.splitlines()]
        return self._events


def publish(path: Path, value: object) -> None:
    """Write JSON atomically."""
    partial = path.with_name(f".{path.name}.{os.getpid()}")
    partial.write_bytes(msgspec.json.encode(value))
    partial.replace(path)


def read(path: Path, kind: type[T]) -> T | None:
    """Return the published value, or None if there is none."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except FileNotFoundError:
        return None
