"""``Write``: writes one rank's part of a checkpoint on a thread that a hung disk may block indefinitely."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator

from procguard.errors import CheckpointError, ProcGuardError
from procguard.snapshots.directory import CheckpointDirectory, ReadChunk
from procguard.snapshots.format import Chunk, Part

POLL_S = 0.02


class Write:
    """A write in progress.

    Attributes:
        is_published: whether the step is known to be on disk. The last rank to finish publishes it.
        error: why the write failed.
    """

    def __init__(self, directory: CheckpointDirectory, step: int, keep: int) -> None:
        self._directory, self.step, self._keep = directory, step, keep
        self.is_published = False
        self.error: str | None = None
        self._done, self._canceled = threading.Event(), threading.Event()
        self._progress_at = time.monotonic()

    def start(self, work: Callable[[Write], None]) -> None:
        """Run ``work``, which calls ``write`` and ``await_others``."""
        try:
            threading.Thread(target=self._run, args=(work,), name="procguard-writer", daemon=True).start()
        except RuntimeError:  # since Python 3.12, an exit handler cannot start threads
            self._run(work)

    @property
    def is_running(self) -> bool:
        return not self._done.is_set()

    @property
    def stalled_s(self) -> float:
        """The time since the last progress of a running write."""
        return time.monotonic() - self._progress_at if self.is_running else 0.0

    def wait(self, stall_s: float) -> None:
        """Wait while the write makes progress, and cancel it otherwise."""
        while not self._done.wait(POLL_S):
            if self.stalled_s > stall_s:
                self.cancel(f"the disk made no progress for {stall_s:g} s")
                return

    def cancel(self, why: str) -> None:
        """Stop reading the state. A part that has not been read completely is never staged."""
        self.error = self.error or why
        self._canceled.set()

    def write(self, part: Part, read: ReadChunk) -> None:
        """Stage a part, and publish the checkpoint if it was the last."""

        def pieces(chunk: Chunk) -> Iterator[bytes | memoryview]:
            for piece in read(chunk):
                yield piece
                self._progress()

        self.is_published = self._directory.write(part, pieces, self._keep)

    def await_others(self, quiet_s: float, check: Callable[[], None] = lambda: None) -> None:
        """Wait until the step is published, or no writer has worked on it for ``quiet_s``."""
        seen, changed_at = None, time.monotonic()
        while not self._directory.has_reached(self.step):
            if (activity := self._directory.activity(self.step)) != seen:
                seen, changed_at = activity, time.monotonic()
            elif time.monotonic() - changed_at > quiet_s:
                return
            check()
            self._progress()
            time.sleep(POLL_S + (time.monotonic() - changed_at) / 10)
        self.is_published = True

    def _progress(self) -> None:
        if self._canceled.is_set():
            raise CheckpointError("the write was canceled")
        self._progress_at = time.monotonic()

    def _run(self, work: Callable[[Write], None]) -> None:
        try:
            work(self)
        except (OSError, ProcGuardError) as error:
            self.error = self.error or str(error)
        except BaseException as error:
            self.error = repr(error)
            raise
        finally:
            self._done.set()
