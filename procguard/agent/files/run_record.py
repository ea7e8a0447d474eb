"""What an agent that may be killed leaves for the next one: which round runs, and who of it has ended well.

It stands in the folder of the run, beside the records of the processes, and is removed when the run ends. The
next agent of the same run and log folder finds it there.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from procguard.agent.files.logs import DefaultLogsSpecs, folder_name
from procguard.client.rendezvous.rounds import Node, Round
from procguard.process.records import FOLDER
from procguard.system import proc
from procguard.system.files import Locked, lock_file, replace_file

_log = logging.getLogger(__name__)

NAME, LOCK = "agent.json", "agent.lock"
RECORD_BYTES_MAX = 1 << 20


@dataclass(frozen=True, slots=True)
class RunRecord:
    """``finished`` are local ranks."""

    run_id: str
    round: Round
    finished: frozenset[int] = frozenset()


class RunFolder:
    """The folder of a run, held by one agent."""

    def __init__(self, path: Path, lock: int) -> None:
        self.path = path
        self._lock = lock

    @classmethod
    def hold(cls, path: Path) -> RunFolder:
        """Raises ``Locked`` when another agent lives that does; ``OSError`` when it cannot be."""
        return cls(path, lock_file(path / LOCK))

    def write(self, record: RunRecord) -> None:
        """Replace the record; a disk that does not take it is reported."""
        content = {
            "run_id": record.run_id,
            "boot_id": proc.boot_id(),
            "round": [*record.round[:3], [list(node) for node in record.round.nodes], *record.round[4:]],
            "finished": sorted(record.finished),
        }
        try:
            replace_file(self.path / NAME, json.dumps(content).encode())
        except OSError as error:
            _log.error(
                "Could not write %s (%s). A restarted agent will not find the workers",
                self.path / NAME,
                error,
            )

    def close(self) -> None:
        """The run has ended in good order."""
        for name in (NAME, LOCK):
            with contextlib.suppress(OSError):
                (self.path / name).unlink()
        with contextlib.suppress(OSError):
            (self.path / FOLDER).rmdir()
        self.let_go()

    def let_go(self) -> None:
        """Leave it to the next agent, as the death of this one would."""
        os.close(self._lock)


def left_runs(specs: DefaultLogsSpecs, run_id: str) -> Iterator[tuple[RunFolder, RunRecord]]:
    """Those of this run that no living agent holds, newest first."""
    if specs.log_dir in (None, os.devnull):
        return
    # Another run's name may begin like ours: its record says whose it is.
    found = Path(str(specs.log_dir)).absolute().glob(f"{folder_name(run_id)}_*/{NAME}")
    for path in sorted(found, key=_changed_at, reverse=True):
        if not _is_ours(path.parent) or _read(path, run_id) is None:
            continue
        with contextlib.suppress(Locked, OSError):
            folder = RunFolder.hold(path.parent)
            if record := _read(path, run_id):  # not ended meanwhile
                yield folder, record


def _is_ours(folder: Path) -> bool:
    """Whoever can write there chooses which processes we end, and which files we open."""
    with contextlib.suppress(OSError):
        found = folder.lstat()
        is_private = stat.S_ISDIR(found.st_mode) and not found.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
        return is_private and found.st_uid == os.geteuid()
    return False


def _read(path: Path, run_id: str) -> RunRecord | None:
    """None where it is of another run, or of before the machine was started, or none at all."""
    try:
        with path.open("rb") as file:
            content = json.loads(file.read(RECORD_BYTES_MAX))
        if (content["run_id"], content["boot_id"]) != (run_id, proc.boot_id()):
            return None
        number, restarts, group_rank, nodes, address, port = content["round"]
        round_ = Round(number, restarts, group_rank, tuple(Node(*node) for node in nodes), address, port)
        return RunRecord(run_id, round_, frozenset(map(int, content["finished"])))
    except (OSError, ValueError, LookupError, TypeError):
        return None


def _changed_at(path: Path) -> float:
    with contextlib.suppress(OSError):
        return path.stat().st_mtime
    return 0.0
