"""Writes checkpoints on background threads, so that a hung disk cannot block training indefinitely.

Each rank *stages* its part of a checkpoint by writing it to a temporary location. The last rank to finish
*publishes* the checkpoint, which makes it visible to readers.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from math import inf
from pathlib import Path

from procguard.containment.parts import SNAPSHOTS
from procguard.errors import CheckpointError, ProcGuardError
from procguard.snapshots.activity import WriterActivity
from procguard.snapshots.directory import CheckpointDirectory, ReadChunk
from procguard.snapshots.format import Chunk, Part
from procguard.snapshots.handover import markers
from procguard.snapshots.owners import running_sessions
from procguard.snapshots.slots import session_of

POLL_S = 0.02
REPORT_S = 0.25

_log = logging.getLogger(__name__)


def free_space(directory: CheckpointDirectory, part: Part, *, is_only_write: bool) -> None:
    """Delete staging files that can no longer become a checkpoint, before ``part`` is written.

    A bucket does not fill up, so there they stay until a later checkpoint is published.

    Args:
        is_only_write: whether all ranks of this replica have finished their earlier writes.
    """
    if not isinstance(path := directory.path, Path):
        return

    @cache
    def writing() -> set[str]:
        return running_sessions(path) | {marker.session for marker in markers(directory).values()}

    # A *session* is one start of a replica's workers. A running replica of an earlier release has the session
    # "", and may own any of the files.
    def is_dead(name: str) -> bool:
        return session_of(name) != own and writing().isdisjoint((session_of(name), ""))

    own = session_of(part.snapshot)
    if is_only_write:  # earlier steps stayed incomplete because another rank's write failed
        directory.remove_staged(part.step, own)
    directory.remove_sessions(is_dead)


class Write:
    """One rank's write of one checkpoint. ``keep`` is the number of checkpoints to retain on disk.

    Args:
        on_progress: called every ``REPORT_S`` while ``write`` makes progress.

    Attributes:
        recurring_s: how long ``write`` took, without the frozen chunks that later checkpoints will link.
    """

    def __init__(
        self,
        directory: CheckpointDirectory,
        step: int,
        keep: int,
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_progress = on_progress
        self._reported_at = -inf
        self.recurring_s = 0.0
        self._directory = directory
        self.step = step
        self._keep = keep
        self.is_published = False
        self.error: str | None = None
        self._done = threading.Event()
        self._canceled = threading.Event()
        self._progress_at = time.monotonic()

    def start(self, work: Callable[[Write], None]) -> None:
        """Run ``work(self)`` on a background thread, or on this thread if no thread can be started."""
        try:
            threading.Thread(target=self._run, args=(work,), name="procguard-writer", daemon=True).start()
        except RuntimeError:  # since Python 3.12, an exit handler cannot start threads
            self._run(work)

    @property
    def is_running(self) -> bool:
        return not self._done.is_set()

    @property
    def stalled_s(self) -> float:
        return time.monotonic() - self._progress_at if self.is_running else 0.0

    def wait(self, stall_s: float) -> None:
        """Wait for the write to finish. Cancel it if it makes no progress for ``stall_s`` seconds."""
        while not self._done.wait(POLL_S):
            if self.stalled_s > stall_s:
                self.cancel(f"the disk made no progress for {stall_s:g} s")
                return

    def cancel(self, why: str) -> None:
        """Cancel the write. A partially written file is never published."""
        self.error = self.error or why
        self._canceled.set()

    def write(self, part: Part, read: ReadChunk) -> None:
        """Stage a part, and publish the checkpoint if all other parts are already staged."""
        # A *frozen* chunk is known not to change. On a file system, it is written once and then linked.
        linked = part.content_ids if isinstance(self._directory.path, Path) else {}
        began = time.monotonic()
        frozen_s = 0.0

        def pieces(chunk: Chunk) -> Iterator[bytes | memoryview]:
            nonlocal frozen_s
            chunk_began = time.monotonic()
            for piece in read(chunk):
                self._report_progress()
                yield piece
                self._continue_unless_canceled()
            if chunk.key in linked:
                frozen_s += time.monotonic() - chunk_began

        self.is_published = self._directory.write(part, pieces, self._keep, on_progress=self._report_progress)
        self.recurring_s = time.monotonic() - began - frozen_s

    def await_others(self, idle_timeout_s: float, check: Callable[[], None] = lambda: None) -> None:
        """Wait until the checkpoint is published, or all its writers have been idle for ``idle_timeout_s``.

        ``check`` is called on each poll, and may raise to end the wait.
        """
        activity = WriterActivity(
            self._directory, idle_timeout_s, lambda name: name.startswith(f"{self.step}-")
        )
        while not self._directory.has_step_or_later(self.step):
            if activity.has_stopped():
                return
            check()
            self._continue_unless_canceled()
            activity.pause()
        self.is_published = True

    def _continue_unless_canceled(self) -> None:
        if self._canceled.is_set():
            raise CheckpointError("the write was canceled")
        self._record_progress()

    def _report_progress(self) -> None:
        self._record_progress()
        if self._progress_at - self._reported_at >= REPORT_S:
            self._reported_at = self._progress_at
            self._on_progress()

    def _record_progress(self) -> None:
        self._progress_at = time.monotonic()

    def _run(self, work: Callable[[Write], None]) -> None:
        try:
            work(self)
        except (OSError, ProcGuardError) as error:
            self.error = self.error or str(error)
        except BaseException as error:
            self.error = repr(error)
            with SNAPSHOTS:
                raise
        finally:
            self._done.set()


class DiskStatus:
    """Tracks the outcome of one rank's checkpoint writes. Its attributes can be read without disk I/O.

    Attributes:
        newest: the step and Unix time of the newest checkpoint that was found or written.
        error: why the last write failed or is stalled. A successful write resets it to None.
    """

    def __init__(self, directory: CheckpointDirectory, stall_s: float) -> None:
        self._directory = directory
        self._stall_s = stall_s
        self.newest: tuple[int, float] | None = None
        self.error: str | None = None

    def observe(self, write: Write) -> bool:
        """Record the state of a write, and return whether it is still running."""
        if write.is_running:
            if write.stalled_s > self._stall_s:
                self.report(f"the disk has made no progress with step {write.step} for {self._stall_s:g} s")
            return True
        if write.is_published:
            self.record_checkpoint(write.step)
        elif write.error is not None:
            self.report(f"step {write.step} was not written: {write.error}")
        return False

    def watch_for_publication(self, step: int) -> None:
        """After this rank has staged its part, record whether the other ranks complete the checkpoint."""
        threading.Thread(target=self._await_publication, args=(step,), daemon=True).start()

    def record_checkpoint(self, step: int) -> None:
        self.error = None
        if self.newest is None or step > self.newest[0]:
            self.newest = step, time.time()

    def report(self, problem: str) -> None:
        """Record an error, and log it unless it repeats the previous one."""
        if problem != self.error:
            _log.warning(
                "Checkpoints in %s are failing, and training continues: %s", self._directory.path, problem
            )
        self.error = problem

    def _await_publication(self, step: int) -> None:
        # Create a ``Write`` just to call ``await_others``. Nothing is written, and ``keep`` is unused.
        watch = Write(self._directory, step, keep=1)
        with suppress(OSError):
            watch.await_others(self._stall_s)
        if watch.is_published:
            self.record_checkpoint(step)
        elif self.newest is None or self.newest[0] < step:
            self.report(f"other ranks did not write their parts of step {step}; do they share the directory?")
