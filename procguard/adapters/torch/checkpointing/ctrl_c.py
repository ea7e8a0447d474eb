"""Postpones the ``KeyboardInterrupt`` of Ctrl-C until the step has ended, so that it can be saved.

``Session`` reads ``is_pending`` after each step. Once all ranks have agreed to stop, it calls
``save_and_raise``. When it closes, ``is_urgent`` makes it skip the final checkpoint, and ``was_raised`` keeps
the training from counting as complete.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import NoReturn

from torch.utils.data import get_worker_info

from procguard.errors import ProcGuardError

_MESSAGE = b"\nProcGuard: saving a checkpoint after this step. Press Ctrl-C again to exit without it.\n"

_log = logging.getLogger(__name__)


def warn_of_unfinished_step(step: int) -> None:
    _log.warning(
        "Saving step %d during an exception. If the next step had begun, the checkpoint has its changes to "
        "the random state, the buffers and the script's own state, so a resume may skip its batches",
        step,
    )


class CtrlC:
    """Replaces Python's default SIGINT handler, between ``install`` and ``close``.

    Attributes:
        is_pending: whether the script is still owed a ``KeyboardInterrupt``.
        is_urgent: whether a second Ctrl-C has arrived since the last step, so that nothing more is written.
        was_raised: whether the script has had its ``KeyboardInterrupt``, and has not trained since.
    """

    def __init__(self) -> None:
        self.is_pending = self.is_urgent = self.was_raised = self._has_progress = False
        self._pid = os.getpid()

    def install(self) -> None:
        """Install the handler.

        Does nothing if the script handles or ignores SIGINT itself, or lists it in ``stop_signals``.
        """
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, self._handle)

    def step_ended(self) -> None:
        """Record that training makes progress.

        Ctrl-C is postponed only if a step has ended since the start or since the last Ctrl-C.
        """
        self._has_progress = True
        self.is_urgent = False
        self.was_raised = False

    def save_and_raise(self, save: Callable[[], None]) -> NoReturn:
        """Call ``save``, and raise the ``KeyboardInterrupt`` even if that fails."""
        try:
            save()
        except ProcGuardError as error:
            _log.error("The interrupted step was not saved: %s", error)
        finally:
            self.is_pending = False
            self._has_progress = False
            self.was_raised = True
        raise KeyboardInterrupt

    def raise_if_pending(self) -> None:
        if self.is_pending:
            self.is_pending = False
            raise KeyboardInterrupt

    def close(self) -> None:
        self._has_progress = False
        with suppress(ValueError):  # not the main thread; the handler now behaves like the default
            if signal.getsignal(signal.SIGINT) == self._handle:
                signal.signal(signal.SIGINT, signal.default_int_handler)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if os.getpid() != self._pid:
            # A terminal signals the whole process group, and the last step still needs its batches.
            if get_worker_info() is None:
                raise KeyboardInterrupt
        elif self.is_pending or not self._has_progress:
            # This is a second Ctrl-C, or no step has ended, so there is no new progress to save.
            if self.is_pending:
                self.is_urgent = True
            self.is_pending = False
            self.was_raised = True
            raise KeyboardInterrupt
        else:
            self.is_pending = True
            with suppress(OSError):
                os.write(2, _MESSAGE)  # buffered streams are not reentrant
