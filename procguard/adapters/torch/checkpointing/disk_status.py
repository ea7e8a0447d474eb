"""``DiskStatus``: follows one rank's background writes, and reports the newest checkpoint and any problem."""

from __future__ import annotations

import logging
import threading
import time
from contextlib import suppress

from procguard.adapters.torch.checkpointing.writing import Write
from procguard.snapshots.directory import CheckpointDirectory

_log = logging.getLogger(__name__)


class DiskStatus:
    """What this rank knows about the directory. Reading it never touches the disk.

    Args:
        stall_s: the time without progress after which a write is reported.

    Attributes:
        newest: the step and Unix time of the newest checkpoint that was found or written.
        error: why the last write failed or is stalled, until a later one succeeds.
    """

    def __init__(self, directory: CheckpointDirectory, stall_s: float) -> None:
        self._directory, self._stall_s = directory, stall_s
        self.newest: tuple[int, float] | None = None
        self.error: str | None = None

    def observe(self, write: Write) -> bool:
        """Record the state of a write, and return whether it is still running."""
        if write.is_running:
            if write.stalled_s > self._stall_s:
                self.report(f"the disk has made no progress with step {write.step} for {self._stall_s:g} s")
            return True
        if write.is_published:
            self.saved(write.step)
        elif write.error is not None:
            self.report(f"step {write.step} was not written: {write.error}")
        return False

    def expect(self, step: int) -> None:
        """Watch in the background for another rank to publish a step that this rank has staged."""
        threading.Thread(target=self._await_publication, args=(step,), daemon=True).start()

    def saved(self, step: int) -> None:
        """Record that a checkpoint is complete."""
        self.error = None
        if self.newest is None or step > self.newest[0]:
            self.newest = step, time.time()

    def report(self, problem: str) -> None:
        """Record a problem, and log it unless it is a repetition."""
        if problem != self.error:
            _log.warning(
                "Checkpoints in %s are failing, and training continues: %s", self._directory.path, problem
            )
        self.error = problem

    def _await_publication(self, step: int) -> None:
        watch = Write(self._directory, step, keep=1)  # it writes and deletes nothing
        with suppress(OSError):
            watch.await_others(self._stall_s)
        if watch.is_published:
            self.saved(step)
        elif self.newest is None or self.newest[0] < step:
            self.report(f"other ranks did not write their parts of step {step}; do they share the directory?")
