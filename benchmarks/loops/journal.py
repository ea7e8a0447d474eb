"""Writes and reads a trainer's journal, a file with one JSON event per line.

It is not a pipe, because the trainer's forked children would keep a pipe open after it exits. Each line is
one unbuffered write, so it survives SIGKILL. ``at`` is ``time.monotonic()``, which all local processes share.

- ``start`` (``pid``): a trainer process has started.
- ``notified`` (``replica_id``, ``incarnation``, ``cause``): ``on_failure`` was called.
- ``fork`` (``ms``): the duration of a fork, during which no other thread can run Python.
- ``step`` (``step``, ``committed``, ``replicas``, a digest in ``weights``): ``optimizer.step()`` returned.
"""

from __future__ import annotations

import json
import os
import time
from pathlib import Path
from typing import Any

from procguard.wire.messages import Notice

Event = dict[str, Any]


def path_of(directory: Path, group: int, rank: int) -> Path:
    """Return the path of a rank's journal."""
    return directory / f"{group}-{rank}.jsonl"


def stuck_path(directory: Path, group: int) -> Path:
    """Return the path of the file whose existence makes a ``checkpointing_trainer`` hang."""
    return directory / f"{group}.stuck"


class Journal:
    """Writes a rank's journal. A restarted trainer appends to the same file."""

    def __init__(self, directory: Path) -> None:
        path = path_of(directory, int(os.environ["REPLICA_GROUP_ID"]), int(os.environ.get("RANK", "0")))
        self._file = path.open("ab", buffering=0)
        self.write("start", pid=os.getpid())

    def write(self, event: str, **facts: Any) -> None:
        at = facts.pop("at", None) or time.monotonic()
        self._file.write(json.dumps({"at": at, "event": event, **facts}).encode() + b"\n")

    def on_failure(self, notice: Notice) -> None:
        """Record a failure notification. Pass this to ``Manager.on_failure``."""
        at = time.monotonic()
        self.write(
            "notified",
            at=at,
            replica_id=notice.replica_id,
            incarnation=list(notice.incarnation),
            cause=str(notice.cause),
        )


class JournaledOptimizer:
    """Wraps ProcGuard's or torchft's optimizer, and records each step in the journal."""

    def __init__(self, optimizer: Any, manager: Any, journal: Journal, digest: Any) -> None:
        self._optimizer = optimizer
        self._manager = manager
        self._journal = journal
        self._digest = digest

    def zero_grad(self) -> None:
        self._optimizer.zero_grad()

    def step(self) -> bool:
        before = self._manager.current_step()
        committed: bool = self._optimizer.step()
        at, step = time.monotonic(), self._manager.current_step()
        self._journal.write(
            "step",
            at=at,
            step=step,
            committed=step > before,
            replicas=self._manager.num_participants(),
            weights=self._digest(),
        )
        return committed


class Reader:
    """Reads a journal incrementally."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._position = 0
        self.events: list[Event] = []

    def read(self) -> list[Event]:
        """Return all events so far, oldest first."""
        if self._path.exists():
            with self._path.open("rb") as file:
                file.seek(self._position)
                whole, newline, _ = file.read().rpartition(b"\n")
            self._position += len(whole + newline)
            self.events += [json.loads(line) for line in whole.splitlines()]
        return self.events
