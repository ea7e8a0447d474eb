"""Finds out in the background whether an earlier launch has left a checkpoint to resume from.

By default, a job whose first attempt fails is restarted only if it has saved state. Workers can fail before
they have read the checkpoint directory, so the launcher reads it too. ``GroupMachine`` postpones its decision
about such a failure until the search has ended.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from procguard.agent.group.launch_code import last_trained_code
from procguard.containment.parts import REPORT
from procguard.errors import ProcGuardError
from procguard.report.facts import Code
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.finished import has_finished
from procguard.snapshots.storage.locations import locate
from procguard.system.threads import start_thread

TIMEOUT_S = 5.0
"""Slower storage is assumed to have a checkpoint. A needless restart costs less than a lost job."""


class CheckpointSearch:
    """One search, which never blocks its caller.

    Attributes:
        is_pending: whether the search is running. Read it first, because it changes last.
        may_resume: whether the search has found an unfinished job's checkpoint, or has timed out.
        trained_code: what the last launch that trained has run, if that is known.
    """

    def __init__(self) -> None:
        self.is_pending = False
        self.may_resume = False
        self.trained_code: Code | None = None
        self._has_checkpoint = False

    def start(self, directory: str, on_end: Callable[[], None]) -> None:
        """Begin the search. Another thread calls ``on_end`` within ``TIMEOUT_S``."""
        self.is_pending = True
        start_thread("procguard-search", self._await_read, directory, on_end)

    def _await_read(self, directory: str, on_end: Callable[[], None]) -> None:
        reader = start_thread("procguard-search-read", self._read, directory)
        reader.join(TIMEOUT_S)
        self.may_resume = reader.is_alive() or self._has_checkpoint
        self.is_pending = False
        on_end()
        reader.join()
        self.may_resume = self._has_checkpoint  # a late answer replaces the assumption

    def _read(self, name: str) -> None:
        with suppress(OSError, ProcGuardError):  # the workers explain what is wrong with the directory
            directory = CheckpointDirectory(locate(name))
            steps = directory.steps()
            self._has_checkpoint = bool(steps) and not has_finished(directory, steps[0])
            self.trained_code = REPORT.call(last_trained_code, directory.storage)
