"""Records the exceptions that a training script catches and logs, and the place where it calls ``exit``.

Many scripts, and frameworks such as Hydra, print an exception and then exit, so ``sys.excepthook`` never sees
it. This module detects those cases by wrapping ``TracebackException``, the log record factory and the exit
functions. It stores only text, because an exception object would keep the tensors in its frames alive.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from functools import wraps
from typing import TYPE_CHECKING, Any

from . import waits
from .exit_calls import EXIT_FUNCTIONS, ExitFunction
from .locations import is_installed

if TYPE_CHECKING:
    from procguard.containment import causes, error_log, parts
    from procguard.system import stacks
else:
    from . import causes, error_log, parts, stacks

CHAIN_MAX = 8
RECENT_S = 60.0
"""The maximum age at which a logged exception is still considered a possible cause of a failure.

This limit does not apply to a hang during training.
"""
TEXT_CHARS_MAX = 8_000

CollectiveProgress = dict[str, tuple[int, int]]
"""The sequence numbers of the last enqueued and the last completed collective, by process group."""


class ExceptionLog:
    """Tracks the last exception that the script printed or logged, and the stack of its exit call.

    ``before_hard_exit`` is called just before ``os._exit``, which skips ``atexit`` handlers.
    """

    def __init__(
        self, get_progress: Callable[[], CollectiveProgress], before_hard_exit: Callable[[], None]
    ) -> None:
        self._get_progress = get_progress
        self._before_hard_exit = before_hard_exit
        self._pid = os.getpid()
        self._logged: tuple[dict[str, Any], CollectiveProgress] | None = None
        self._exit: tuple[stacks.Stack, dict[str, Any] | None] = [], None
        self._reentrancy_guard = threading.local()

    def install(self) -> None:
        initialize = traceback.TracebackException.__init__
        thread_hook = threading.excepthook
        make_record = logging.getLogRecordFactory()

        @wraps(initialize)
        def patched_init(instance: Any, exc_type: Any, exc_value: Any, *args: Any, **kwargs: Any) -> None:
            if kwargs.get("_seen") is None:  # ``_seen`` is set in the nested calls for chained exceptions
                self._log(exc_value)
            initialize(instance, exc_type, exc_value, *args, **kwargs)

        def record_factory(*args: Any, **kwargs: Any) -> logging.LogRecord:
            record = make_record(*args, **kwargs)
            if isinstance(record.levelno, int) and record.levelno >= logging.ERROR:
                self._log(sys.exc_info()[1])
            return record

        def thread_excepthook(failure: Any) -> None:
            thread_hook(failure)
            if failure.exc_value is not None:
                error_log.record_background_error(failure.exc_value)
            self._log(failure.exc_value, getattr(failure.thread, "name", ""))

        traceback.TracebackException.__init__ = patched_init  # type: ignore[method-assign,assignment]
        threading.excepthook = thread_excepthook
        logging.setLogRecordFactory(record_factory)
        for module, name in (*EXIT_FUNCTIONS, (os, "_exit")):
            if hasattr(module, name):
                setattr(module, name, ExitFunction(module, name, self._on_exit))

    def latest(self, current_exception: BaseException | None, *, is_exiting: bool) -> dict[str, Any]:
        """Return the stack of the exit call, and the exception that is being handled or was last logged."""
        exit_call, at_exit = self._exit if is_exiting else ([], None)
        exception = self.describe(current_exception, "now") or at_exit
        if exception is None and (logged := self._logged):
            (exception, progress_then) = logged
            progress_now = self._get_progress()
            # A collective that began after the exception has completed, so the script has recovered.
            has_continued = any(
                done > progress_then.get(group, (0, 0))[0] for group, (_, done) in progress_now.items()
            )
            # A hang during training can take a long time to detect, so in that case an exception is still a
            # possible cause even if it is older than ``RECENT_S``.
            if has_continued or (
                (is_exiting or not progress_now) and time.time() - exception["at"] > RECENT_S
            ):
                exception = {**exception, "when": "earlier"}
        return {"exit_call": exit_call, "exception": exception}

    def describe(self, error: BaseException | None, when: str) -> dict[str, Any] | None:
        """Serialize an exception and its chain of causes, oldest first, for ``probe.parse``.

        ``when`` is "now" (being handled), "recently" (logged) or "uncaught".
        """
        if not isinstance(error, (Exception, SystemExit)):
            return None
        self._reentrancy_guard.is_set = True
        try:
            text = "".join(traceback.format_exception(type(error), error, error.__traceback__))
            chain: list[dict[str, Any]] = []
            while error is not None and len(chain) < CHAIN_MAX:
                frames = list(traceback.walk_tb(error.__traceback__))
                link: dict[str, Any] = {
                    "stack": stacks.stack_of(frames),
                    "wait": waits.detect_wait_for_ranks(frames, is_blocked=False),
                }
                if when == "uncaught" and not chain and causes.is_internal(error):
                    link["internal_error"] = error_log.summarize(error)
                chain.insert(0, {"error": message_of(error)[:TEXT_CHARS_MAX], **link})
                error = error.__cause__ or error.__context__
            return {"chain": chain, "traceback": text[-TEXT_CHARS_MAX:], "when": when, "at": time.time()}
        finally:
            self._reentrancy_guard.is_set = False

    @parts.DIAGNOSIS.function()
    def _log(self, error: Any, thread: str = "") -> None:
        if (
            getattr(self._reentrancy_guard, "is_set", False)
            or os.getpid() != self._pid
            or not isinstance(error, Exception)
        ):
            return
        with causes.reading_script_objects():
            files = (frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__))
            # Libraries also format exceptions that they handle internally. Record an exception only if its
            # traceback includes user code or it terminated a thread.
            if (thread or not all(map(is_installed, files))) and (found := self.describe(error, "recently")):
                self._logged = {**found, "thread": thread}, self._get_progress()

    def _on_exit(self, name: str) -> None:
        is_os_exit = name == "_exit"
        if os.getpid() == self._pid and (is_os_exit or threading.current_thread() is threading.main_thread()):
            with parts.DIAGNOSIS, causes.reading_script_objects():
                # Skip this method and ``ExitFunction``, to begin at the caller of the exit function.
                stack = stacks.stack_of(stacks.walk(sys._getframe(2)))
                self._exit = stack, self.describe(sys.exc_info()[1], "now")
                if is_os_exit:
                    self._before_hard_exit()


def message_of(error: BaseException) -> str:
    """Return "Type: message", even if the exception cannot be printed."""
    try:
        return f"{type(error).__name__}: {error}"
    except Exception:  # noqa: BLE001 - __str__ is the script's code
        return f"{type(error).__name__}: "
