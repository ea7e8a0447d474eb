"""The files of one run, through which the rehearsal and its probes communicate.

A *probe* is the code that a rehearsal loads into each worker. It reads the instructions, marks each fault
that it injects, and appends each optimizer update to its *trace*.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import BinaryIO

import msgspec

from procguard.rehearsal.records import Attempt, Instructions, Reading, Update, Write
from procguard.system.decoding import resolved


class RunDirectory:
    """The directory of one run of the script.

    A trace is one process's JSON lines: an ``Attempt``, and then its updates, readings and writes.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.out = path / "out"
        self.log = path / "console.log"
        self.checkpoints = path / "checkpoints"
        self._probes = path / "probes"
        self._attempts: dict[Path, Attempt] = {}
        self._offsets: dict[Path, int] = {}

    def create(self, instructions: Instructions) -> None:
        self.out.mkdir(parents=True)
        self._probes.mkdir()
        (self._probes / "instructions.json").write_bytes(msgspec.json.encode(instructions))

    def instructions(self) -> Instructions:
        content = (self._probes / "instructions.json").read_bytes()
        return msgspec.json.decode(content, type=resolved(Instructions))

    def record_fault(self, index: int) -> None:
        (self._probes / f"fault-{index}").touch()

    def count_faults(self) -> int:
        return len(list(self._probes.glob("fault-*")))

    def begin_trace(self, attempt: Attempt) -> BinaryIO:
        trace = (self._probes / f"{time.monotonic_ns():020}-{attempt.rank}.jsonl").open("ab", buffering=0)
        trace.write(msgspec.json.encode(attempt) + b"\n")
        return trace

    def attempts(self, rank: int | None = None) -> list[Attempt]:
        """Return the attempts that have made an update. Reads only what is new since the last call."""
        paths = sorted(self._probes.glob(f"*-{'*' if rank is None else rank}.jsonl"))
        for path in paths:
            self._read_new_lines(path)
        attempts = [self._attempts[path] for path in paths if path in self._attempts]
        return [attempt for attempt in attempts if attempt.updates]

    def _read_new_lines(self, path: Path) -> None:
        with path.open("rb") as trace:
            trace.seek(self._offsets.get(path, 0))
            while (line := trace.readline()).endswith(b"\n"):
                self._offsets[path] = trace.tell()
                if path in self._attempts:
                    _add_record(self._attempts[path], line)
                else:
                    self._attempts[path] = msgspec.json.decode(line, type=resolved(Attempt))


def _add_record(attempt: Attempt, line: bytes) -> None:
    record = msgspec.json.decode(line, type=resolved(Update) | resolved(Reading) | resolved(Write))
    if isinstance(record, Update):
        attempt.updates.append(record)
    elif isinstance(record, Reading):
        attempt.readings.append(record)
    else:
        attempt.writes.append(record)
