"""``Ledger``: the file in the checkpoint directory that lists the runs that one rank has opened.

A *run* is an experiment tracker's record of one training. A restarted script opens its runs in the same
order, so it gets the same keys from ``next_key``, and finds each run's ID or directory under its key.

If a job crashes at step 70 and resumes from step 60, ``Runs`` drops the metrics of the repeated steps. But a
user may *go back* to step 60 on purpose, with a rewind or by deleting checkpoints, to train in another way.
The ledger detects that, and marks the metrics so far as *abandoned*, so that they suppress no new ones.
"""

from __future__ import annotations

import os
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

import msgspec

from procguard.adapters.auto.trackers.errors import tolerating_errors
from procguard.adapters.auto.trackers.journal import Journal
from procguard.client.on_success import Deferred, defer
from procguard.containment.parts import TRACKERS
from procguard.env import TrainerSettings
from procguard.errors import UsageError
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.directory.rewinding import latest_rewind
from procguard.snapshots.format import ONE_REPLICA, Job
from procguard.snapshots.owners import check_owner
from procguard.snapshots.storage.locations import Location, canonical, storage_at
from procguard.system.decoding import resolved

DIRECTORY = ".procguard-trackers"
BYTES_MAX = 64 << 20
RETRY_S = 10.0
RANK_VARIABLES = ("RANK", "LOCAL_RANK", "SLURM_PROCID")


class _Content(msgspec.Struct):
    entries: dict[str, Any] = {}
    """The values of ``Ledger.set``. Logged metrics are not stored here."""
    is_unfinished: bool = False
    """Whether a training has begun, and the script has not run to its end since."""
    last_checkpoint: int = -1
    """The newest step on disk when the job last stopped."""
    abandoned: dict[str, int | None] = {}
    """For each run, how often it had logged when the user last went back. None until that is counted."""
    directory: str = ""
    """Where the job was when it wrote this. Release c66d7425 did not record that."""
    rewind: str = ""
    """The job's latest rewind when it wrote this."""
    end_token: str = ""
    """If the launcher has stored this text too, the script has succeeded despite ``is_unfinished``."""


class Ledger:
    """A mapping that is written on every change. A job without trackers writes no file.

    Attributes:
        was_unfinished: whether this process takes over from one that did not reach the end of the script.
        closed: the keys of the runs that had ended by the last snapshot. A resumed script does not open them.
            ``Runs`` fills this set, and saves it in snapshots.
    """

    @TRACKERS.function(even_if_off=True)
    def __init__(self, directory: Location) -> None:
        self.rank = next(filter(None, map(os.environ.get, RANK_VARIABLES)), "0")
        self._directory = directory
        self._name = f"{DIRECTORY}/rank-{self.rank}.json"
        self._confirmation = f"{DIRECTORY}/rank-{self.rank}.ended"
        self._storage = storage_at(directory, RETRY_S)
        self._content = _Content()
        self._counts = Counter[str]()
        self._is_writable = True
        self.closed: set[str] = set()
        rewind = ""
        with tolerating_errors(str(directory / self._name)), suppress(FileNotFoundError):
            rewind = latest_rewind(self._storage)
            content = self._storage.read(self._name, BYTES_MAX)
            self._content = msgspec.json.decode(content, type=resolved(_Content))
            if self._is_copy():
                self._content = _Content()
            elif not TrainerSettings.read().restart_count:
                self._check_relaunch()
            self._read_confirmation()
        # Each use of the rewind command leaves a new ID.
        if self._content.rewind != rewind:
            self._content.rewind = rewind
            self._abandon_all()
        self._content.directory = canonical(directory)
        self.was_unfinished = self._content.is_unfinished

    def _read_confirmation(self) -> None:
        token = self._content.end_token
        if token and self._storage.read(self._confirmation, BYTES_MAX) == token.encode():
            self._content.is_unfinished = False

    def _abandon_all(self) -> None:
        """Abandon all metrics so far. ``abandoned_entries`` counts them once their run is opened."""
        self._content.abandoned = dict.fromkeys(self._content.abandoned, None)

    def _is_copy(self) -> bool:
        """Return whether the runs belong to a job in another directory. A job that was moved keeps them."""
        origin = self._content.directory
        if origin in ("", canonical(self._directory)):
            return False
        if "://" in origin or not isinstance(self._directory, Path):
            return True  # the check for a move below works only between file systems
        try:
            # Two paths, such as two mounts, may lead to one directory.
            return not os.path.samefile(Path(origin, self._name), self._directory / self._name)
        except OSError as error:
            was_moved = isinstance(error, FileNotFoundError)
            return not was_moved

    def _check_relaunch(self) -> None:
        """At a new launch, handle a directory that another job uses or whose checkpoints were deleted."""
        if self._is_in_use():  # this job is about to be rejected
            self._content = _Content()
            self._is_writable = False
        elif (newest := self._newest_checkpoint()) < self._content.last_checkpoint:
            if newest < 0:
                self._content = _Content()
            # The user has deleted checkpoints, probably to train those steps in another way.
            self._abandon_all()
        self._content.last_checkpoint = -1  # so that a later launch does not handle this deletion again

    def _is_in_use(self) -> bool:
        if isinstance(self._directory, Path):  # in a bucket, the check can take 15 s
            job = Job(ONE_REPLICA, (TrainerSettings.read().job_key or "",))
            try:
                check_owner(self._directory, job)
            except UsageError:
                return True
        return False

    def _newest_checkpoint(self) -> int:
        return max(CheckpointDirectory(self._directory).steps(), default=-1)

    def next_key(self, name: str) -> str:
        """Return a new key on each call. A restarted script gets the same keys in the same order."""
        self._counts[name] += 1
        return f"{name} #{self._counts[name]}"

    def next_run_key(self, name: str) -> str:
        """Return the key of the next run, skipping closed runs.

        It names the program, because a shell script may run several, each with runs of its own.
        """
        program = getattr(sys.modules["__main__"], "__file__", None) or ""
        while True:
            key = self.next_key(f"{name} of {os.path.basename(program)}")
            if key not in self.closed:
                return key

    def get(self, key: str, default: Any = None) -> Any:
        return self._content.entries.get(key, default)

    def set(self, key: str, value: Any) -> None:
        if self.get(key) != value:
            self._content.entries[key] = value
            self._write()

    def first_value(self, key: str, value: Any) -> Any:
        """Return the value that the job's first process passed for this key."""
        self.set(key, self.get(key, value))
        return self.get(key)

    def files(self, kind: str) -> list[str]:
        """Return the files of this kind that the job has created, oldest first."""
        return list(self.get(f"{kind} files", ()))

    def add_file(self, kind: str, path: str) -> None:
        self.set(f"{kind} files", [*self.files(kind), absolute(path)])

    def journal(self, key: str) -> Journal:
        """Return the copy of what was logged to the run with this key."""
        name = f"{self.first_value(f'journal of {key}', uuid4().hex)}.jsonl"
        if isinstance(self._directory, Path):
            return Journal(self._directory / DIRECTORY / name)
        cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"  # a bucket cannot append
        return Journal(Path(cache, "procguard", "trackers", name))

    def abandoned_entries(self, key: str, length: int) -> int:
        """Return how many of a run's ``length`` logged entries are from before the user last went back."""
        count = self._content.abandoned.setdefault(key, 0)
        if count is None:
            count = length
            self._content.abandoned[key] = length
            self._write()
        return count

    @TRACKERS.function()
    def set_unfinished(self, is_unfinished: bool) -> None:
        self._content.is_unfinished = is_unfinished
        self._content.end_token = ""
        self._write()

    def record_end(self, *, is_certain: bool) -> None:
        """Record that the script has succeeded. Unless that ``is_certain``, the launcher must confirm it."""
        token = uuid4().hex
        if is_certain or not defer(Deferred(file=(str(self._directory), self._confirmation, token))):
            self.set_unfinished(False)
        else:
            self._content.end_token = token
            self._write()

    @TRACKERS.function()
    def note_last_checkpoint(self, *, has_failed: bool) -> None:
        """Record the newest step on disk, so that the next launch notices deleted checkpoints.

        After a failure, a bucket is skipped, because a restart must not wait for one that is unreachable.
        """
        if self._content.entries and (isinstance(self._directory, Path) or not has_failed):
            with suppress(OSError):
                self._content.last_checkpoint = self._newest_checkpoint()
                self._write()

    def _write(self) -> None:
        if self._content.entries and self._is_writable:
            with tolerating_errors(str(self._directory / self._name)):
                self._storage.put(self._name, msgspec.json.encode(self._content))

    def exists(self) -> bool:
        with suppress(OSError):
            return bool(self._content.entries and self._storage.read(self._name, 1))
        return False


def absolute(path: str | os.PathLike[str]) -> str:
    """Return an absolute path. A URL, which trackers also accept, only loses its trailing slashes."""
    text = os.fspath(path)
    return text.rstrip("/") if "://" in text else os.path.abspath(text)
