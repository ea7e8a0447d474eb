"""Collects a worker's stacks, collectives and exceptions, so that its agent can diagnose hangs and crashes.

Runs inside the worker, and writes these files to the agent's private directory:

- ``PREFIX-PID.stacks``: ``faulthandler`` output, on a fatal signal or when the agent requests a stack dump
  with ``HOOK_SIGNAL``. The worker's ``multiprocessing`` children write to the same file.
- ``PREFIX-PID.threads``: the ID of the thread that handles ``HOOK_SIGNAL``, and the GIL's memory address. If
  the worker hangs, the agent reads the memory at that address to find the thread that holds the GIL.
- ``PREFIX-PID.json``: the worker's state at an uncaught exception, or otherwise at exit.

The thread in ``monitor`` calls the query methods on the agent's request, and ``agent.hangs.probe`` reads the
files.
"""

from __future__ import annotations

import atexit
import faulthandler
import json
import multiprocessing
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any

from . import gil, waits
from .exceptions import CollectiveProgress, ExceptionLog, message_of
from .flight_recorder import FlightRecorder, records_all_backends, report_gap, uses_nccl
from .gpus.blocking import NcclBlocking
from .gpus.waits import awaits_gradients
from .locations import is_installed

if TYPE_CHECKING:
    from procguard.containment import causes, error_log, parts
    from procguard.system import stacks
else:
    from . import causes, error_log, parts, stacks

LOCK_TIMEOUT_S = 5.0
DUMP_CACHE_S = 10.0
THREADS_MAX = 16
WATCHDOG_STALL_S = 1.0
"""If collectives stall this long and a background thread calls ``os._exit``, assume that a watchdog fired."""
ERROR_MARKER = "writtenByHook"
"""A key that marks a torchelastic error file as written by this module, not by the script."""
_REGISTER_HANDLER_SOURCE = """\
import contextlib, faulthandler, os
with contextlib.suppress(OSError):
    faulthandler.register(number, os.open(path, os.O_WRONLY | os.O_APPEND), all_threads=False)
"""


class Inspector:
    """Inspects the current process. Create it on the main thread. ``path`` is ``PREFIX-PID``."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._pid = os.getpid()
        self._main_thread = threading.get_ident()
        self._recorder = FlightRecorder()
        self._nccl = NcclBlocking()
        self._exceptions = ExceptionLog(self._collective_counts, lambda: self._record_exit(is_os_exit=True))
        self._lock = threading.Lock()
        """Held during calls into torch, which must not overlap with interpreter shutdown."""
        self._error_file = os.environ.get("TORCHELASTIC_ERROR_FILE", "")
        self._threads: dict[str, Any] = {}
        """The content of the ``.threads`` file. Empty without ``install``, as when diagnosis is off."""
        self._stacks_fd = -1
        self._counters: list[str] = []
        self._dump: dict[str, Any] = {}
        self._dump_key: object = None
        self._changed_at = 0.0
        self._polled_at = 0.0
        self._uncaught: Exception | None = None
        """Set while an uncaught exception is being written, so that a query in that time reports it too."""
        self._has_recorded = False
        self._has_exited = False

    def install(self) -> None:
        """Install the crash, exception and exit handlers. Call this before starting any thread."""
        self._threads["gil"] = gil.locate()
        if self._threads["gil"] is None:
            report_gap(
                "cannot read Python's GIL, so a hang's diagnosis cannot name the thread that holds it."
            )
        self.reopen()
        faulthandler.register(stacks.HOOK_SIGNAL, self._stacks_fd)
        if not faulthandler.is_enabled():
            faulthandler.enable(self._stacks_fd)
        # A child dumps only its main thread. Reading the frames of another one, which may be running while
        # the main thread sleeps, can crash the process.
        os.register_at_fork(after_in_child=self._register_in_fork)
        # Spawned children install the handler when they unpickle multiprocessing's configuration.
        config = getattr(multiprocessing.current_process(), "_config", {})
        config["procguard_stacks"] = _RegisterInChild(f"{self._path}.stacks")
        with suppress(OSError), open(self._error_file, encoding="utf-8") as file:
            # A shell script may run several Python commands and ignore a failure. Delete any stale error file
            # that this module wrote for an earlier command.
            if ERROR_MARKER in file.read():
                os.unlink(self._error_file)
        previous = sys.excepthook

        def excepthook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
            self._record_uncaught(error)
            previous(kind, error, trace)

        sys.excepthook = excepthook
        self._exceptions.install()
        atexit.register(self._exit)

    def _register_in_fork(self) -> None:
        faulthandler.register(stacks.HOOK_SIGNAL, self._stacks_fd, all_threads=False)

    def attach_signal_thread(self) -> None:
        """Handle ``HOOK_SIGNAL`` on the calling thread, so that stack dumps do not interrupt the script."""
        if self._threads:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [stacks.HOOK_SIGNAL])
            self._threads.update(monitor=threading.get_ident(), monitor_task=threading.get_native_id())
            with suppress(OSError):
                _write(f"{self._path}.threads", self._threads)

    def reopen(self) -> None:
        """Create the ``.stacks`` and ``.threads`` files, or recreate them if deleted. Raises ``OSError``."""
        if not self._threads:
            return
        fd = os.open(f"{self._path}.stacks", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        if self._stacks_fd < 0:
            self._stacks_fd = fd
        else:
            os.dup2(fd, self._stacks_fd, inheritable=False)
            os.close(fd)
        _write(f"{self._path}.threads", self._threads)

    def counters(self) -> list[str]:
        """Return values that change whenever a collective is enqueued or completes."""
        with self._lock:
            counters = self._recorder.counters()
            self._polled_at = time.monotonic()
            if counters != self._counters or not counters:
                self._counters = counters
                self._changed_at = self._polled_at
            return counters

    def state(self) -> dict[str, Any]:
        """Describe the threads, the latest collectives and any exception. See ``evidence.RankState``."""
        if self._uncaught is not None:
            return self._failed_state(self._uncaught)
        state: dict[str, Any] = {"is_exiting": bool(getattr(threading, "_SHUTTING_DOWN", False))}
        with error_log.skipping_unusual_values():  # keep the partial state
            self._add_threads(state)
        with error_log.skipping_unusual_values():
            # sys._current_exceptions() holds tuples before Python 3.12.
            handled: Any = stacks.current_exceptions().get(self._main_thread)
            error = handled[1] if isinstance(handled, tuple) else handled
            state.update(self._exceptions.latest(error, is_exiting=state["is_exiting"]))
        return {**state, **self._collectives(with_stacks=True)}

    def sample(self) -> dict[str, Any]:
        """Like ``state``, but cheap enough to repeat, and with ``is_blocked`` of ``deadlocks.Sample``."""
        state: dict[str, Any] = {}
        with error_log.skipping_unusual_values():  # keep the partial state
            self._add_threads(state)
            if counters := self.counters():
                state |= self._cached_collectives(counters)
                state |= self._blocking(state["groups"] or {})
        return state

    def _blocking(self, groups: dict[str, Any]) -> dict[str, Any]:
        # An operation that the flight recorder cannot see, as with MPI, could still complete.
        if not records_all_backends():
            return {}
        main = list(stacks.walk(stacks.current_frames().get(self._main_thread)))
        if waits.is_blocked(main, has_gpu=uses_nccl()):
            return {"is_blocked": True}
        innermost, _ = main[-1]
        with self._locked(0.1) as is_held:
            return self._nccl.observe(innermost, groups) if is_held and uses_nccl() else {}

    def _cached_collectives(self, counters: list[str]) -> dict[str, Any]:
        """Return the latest collectives, from a cache while ``counters`` are unchanged.

        A dump holds the GIL for milliseconds. It lags behind the counters, so the cache also expires.
        """
        key = counters, time.monotonic() // DUMP_CACHE_S
        if key != self._dump_key:
            self._dump = self._collectives(with_stacks=False)
            self._dump_key = key
        return self._dump

    def has_pending_call(self) -> bool | None:
        with self._locked(0.1) as is_held:
            return self._recorder.has_pending_call() if is_held else None

    def thread_stacks(self) -> list[stacks.Stack]:
        """Return all stacks, the main thread's first. Unlike ``state``, this is cheap enough to repeat."""
        frames = stacks.current_frames()
        del frames[threading.get_ident()]  # it would form a reference cycle
        main = frames.pop(self._main_thread, None)
        return [stacks.stack_of(stacks.walk(frame)) for frame in (main, *frames.values())]

    def batches_loaded(self) -> list[int]:
        """Return the batch count of each ``DataLoader`` that the main thread waits for."""
        counts = []
        frame = stacks.current_frames().get(self._main_thread)
        while frame is not None:
            if frame.f_code.co_name == "__next__" and frame.f_code.co_filename.endswith("dataloader.py"):
                counts.append(getattr(frame.f_locals.get("self"), "_num_yielded", 0))
            frame = frame.f_back
        return counts

    def _add_threads(self, state: dict[str, Any]) -> None:
        frames = {ident: list(stacks.walk(frame)) for ident, frame in stacks.current_frames().items()}
        # Drop this thread's frames to avoid a reference cycle that would keep all threads' frames alive.
        del frames[threading.get_ident()]
        main = frames.pop(self._main_thread, [])
        state["stack"] = stacks.stack_of(main)
        joined = waits.joined_thread(main)
        names = {thread.ident: thread.name for thread in threading.enumerate()}
        state["helpers"] = [
            {"name": f"thread {names.get(ident, ident)}", "stack": stack, "is_blocking": ident == joined}
            for ident in sorted(frames, key=lambda ident: ident != joined)
            if (stack := stacks.stack_of(frames[ident]))
            and (ident == joined or not all(is_installed(file) for file, _, _ in stack))
        ][:THREADS_MAX]
        state["wait"] = waits.detect_wait_for_ranks(frames.get(joined or 0, main))

    @contextmanager
    def _locked(self, timeout_s: float) -> Iterator[bool]:
        is_held = not self._has_exited and self._lock.acquire(timeout=timeout_s)
        try:
            yield is_held
        finally:
            if is_held:
                self._lock.release()

    def _collective_counts(self) -> CollectiveProgress:
        with self._locked(0.1) as is_held:
            return (self._recorder.position() if is_held else None) or {}

    def _collectives(self, *, with_stacks: bool) -> dict[str, Any]:
        with self._locked(LOCK_TIMEOUT_S) as is_held:
            groups = self._recorder.groups(with_stacks=with_stacks) if is_held else None
            return {
                "groups": groups,
                "is_communicating": bool(groups) and (self._recorder.is_communicating or awaits_gradients()),
                # "0" is the default process group, which the recorder still lists after it was destroyed.
                "has_left": "0" in (groups or {}) and not self._recorder.is_initialized(),
            }

    @parts.DIAGNOSIS.function(even_if_off=True)
    def _record_uncaught(self, error: BaseException | None) -> None:
        if self._has_recorded or os.getpid() != self._pid or not isinstance(error, Exception):
            return
        self._has_recorded = True
        self._uncaught = error
        with causes.reading_script_objects():  # a failure to write the files must not hide the traceback
            # The script's @record decorator (torchelastic) may already have written the error file.
            if self._error_file and not os.path.exists(self._error_file):
                text = "".join(traceback.format_exception(type(error), error, error.__traceback__))
                extra = {"py_callstack": text, "timestamp": str(int(time.time())), ERROR_MARKER: True}
                _write(self._error_file, {"message": {"message": message_of(error), "extraInfo": extra}})
            _write(f"{self._path}.json", self._failed_state(error))
        self._uncaught = None

    def _failed_state(self, error: BaseException | None) -> dict[str, Any]:
        # After a fault of the device, the recorder's queries of events fail, and may abort the process.
        is_device_fault = error is not None and causes.is_device_fault(message_of(error))
        state = {} if is_device_fault else self._collectives(with_stacks=True)
        with causes.reading_script_objects():
            state["exception"] = self._exceptions.describe(error, "uncaught")
        return state

    @parts.DIAGNOSIS.function(even_if_off=True)
    def _record_exit(self, *, is_os_exit: bool) -> None:
        """Save the worker's state at exit. Skips the collectives on ``os._exit``, which must not block."""
        if not self._has_recorded:
            self._has_recorded = True
            with causes.reading_script_objects():
                state = {"is_exiting": True, **self._exceptions.latest(None, is_exiting=True)}
                state |= self._watchdog_exit_state() if is_os_exit else self._collectives(with_stacks=False)
                _write(f"{self._path}.json", state)

    def _watchdog_exit_state(self) -> dict[str, Any]:
        """If a watchdog thread is exiting the process, return where the main thread is stuck."""
        if (
            threading.get_ident() == self._main_thread
            or self._polled_at < self._changed_at + WATCHDOG_STALL_S
        ):
            return {}
        stack = stacks.stack_of(stacks.walk(stacks.current_frames().get(self._main_thread)))
        is_pending = any(enqueued > completed for enqueued, completed in self._collective_counts().values())
        # An empty ``wait`` means waiting for unknown peers, and None means not waiting.
        return {"by_watchdog": True, "stack": stack, "wait": {} if is_pending else None}

    def _exit(self) -> None:
        if os.getpid() != self._pid:
            return
        # Fall back on sys.last_value, because the script may have replaced sys.excepthook.
        error = getattr(sys, "last_value", None)
        trace = getattr(error, "__traceback__", None)
        # Check that the exception was uncaught, because pytest also stores caught ones in sys.last_value.
        if trace is not None and trace.tb_frame.f_back is None:
            self._record_uncaught(error)
        self._record_exit(is_os_exit=False)
        self._has_exited = True
        # Never released, so that the hook's thread cannot be inside torch while the interpreter shuts down.
        self._lock.acquire(timeout=LOCK_TIMEOUT_S)


class _RegisterInChild:
    """Unpickling this object installs the stack dump handler, even in a process without ProcGuard."""

    def __init__(self, path: str) -> None:
        self._path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return exec, (_REGISTER_HANDLER_SOURCE, {"number": stacks.HOOK_SIGNAL, "path": self._path})


def _write(path: str, content: Any) -> None:
    with open(f"{path}.partial", "w", encoding="utf-8") as file:
        json.dump(content, file)
    os.replace(f"{path}.partial", path)
