"""Handles the signals that request a graceful stop, such as a scheduler's preemption signal."""

from __future__ import annotations

import inspect
import os
import signal
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import FrameType
from typing import Any

from procguard.errors import UsageError
from procguard.system.proc import signal_in_mask
from procguard.system.signal_relay import SignalRelay
from procguard.system.signals import PREEMPTION_SIGNALS, signal_name, signal_number

HANDLER_GRACE_S = 0.2
"""How long a background thread waits for the Python signal handler before it handles a signal itself.

Python handlers cannot run while the main thread is blocked in C++, such as in a collective.
"""
_UNCATCHABLE = frozenset({signal.SIGKILL, signal.SIGSTOP})
_FATAL_IN_CHILDREN = frozenset({signal.SIGTERM, signal.SIGINT})
"""Never ignored in forked children, so that ``multiprocessing.Process.terminate`` and Ctrl-C still work."""


class StopSignals:
    """Calls a function when one of the given signals arrives, between ``install`` and ``close``.

    A scheduler may signal every process of a job. Children forked after ``install``, such as DataLoader
    workers, therefore ignore the stop signals and keep producing batches until training stops. SIGTERM and
    SIGINT still terminate them.

    SIGUSR1 also stands for the other preemption signals, as far as they would kill the process.

    A handler that the script has installed earlier runs in ``close``, if its signal has arrived. It may exit
    or destroy the process group, so it must wait until the state is saved.

    Attributes:
        script_handlers: after ``install``, those earlier handlers by signal.

    Raises:
        UsageError: a signal is invalid or cannot be caught, or this is not the main thread.
    """

    def __init__(self, names: Sequence[str | int]) -> None:
        if isinstance(names, str) and names:
            raise UsageError(f"stop_signals is {names!r}; pass a list, such as [{names!r}]")
        self._numbers = {signal_number(name, "stop_signals") for name in names}
        self._named = frozenset(self._numbers)
        """The signals that the caller has listed. ``install`` may add others to ``_numbers``."""
        self._received: set[int] = set()
        self.script_handlers: dict[int, Any] = {}
        self._stop: Callable[[str], object] = lambda name: None
        for number in self._numbers & _UNCATCHABLE:
            raise UsageError(f"stop_signals: {signal_name(number)} cannot be caught; remove it from the list")
        if self._numbers and threading.current_thread() is not threading.main_thread():
            raise UsageError(
                "stop_signals requires the main thread; create the Manager there, or omit stop_signals"
            )

    def install(self, stop: Callable[[str], object]) -> None:
        """Install the handlers, which call ``stop`` with the signal's name.

        ``stop`` can interrupt the main thread anywhere, so it must not take a lock.
        """
        self._stop = stop
        if signal.SIGUSR1 in self._numbers:
            self._numbers.update(filter(_is_unclaimed, PREEMPTION_SIGNALS))
        _handled.difference_update(self._numbers)
        for number in self._numbers:
            if number not in _previous_handlers:
                _previous_handlers[number] = signal.signal(number, _handle_on_main_thread)
            self.script_handlers[number] = _previous_handlers[number]
        if self._numbers:
            # Recreate the ``SignalRelay``, in case another library has replaced its signal wakeup fd.
            _close_relay()
            _relays.append(SignalRelay(_handle_on_background_thread))
        _installed.append(self)

    def close(self) -> None:
        """Restore the previous handlers, unless another Manager in this process still needs the signals."""
        if self in _installed:
            _installed.remove(self)
            # Only the main thread can restore handlers. If another thread calls ``close``, each handler is
            # restored when its signal next arrives.
            with suppress(ValueError):
                for number in self._numbers:
                    _restore(number)
                if not _previous_handlers:
                    _close_relay()
            self._run_script_handlers()

    def _run_script_handlers(self) -> None:
        for number in sorted(self._received):
            handler = self.script_handlers[number]
            is_last = not any(receiver.handles(number) for receiver in _installed)
            if is_last and callable(handler) and handler is not signal.default_int_handler:
                handler(number, inspect.currentframe())

    def handles(self, number: int) -> bool:
        return number in self._numbers

    def script_handler(self, number: int) -> Callable[..., object] | None:
        """Return the script's own handler for a signal, whether it was set before or after ``install``."""
        handler = signal.getsignal(number)
        if handler is _handle_on_main_thread:
            handler = self.script_handlers.get(number)
        return handler if callable(handler) else None

    def divert(self, number: int, handle: Callable[[FrameType | None], object]) -> None:
        """Have the main thread call ``handle`` once, unless the script has taken the signal over."""
        if signal.getsignal(number) is _handle_on_main_thread:
            _diverted[number] = handle
            signal.pthread_kill(threading.main_thread().ident or 0, number)

    def notify(self, number: int) -> None:
        # A script that has claimed a signal since ``install`` may still pass it on to the earlier handler.
        if number in self._named or signal.getsignal(number) is _handle_on_main_thread:
            self._received.add(number)
            self._stop(signal_name(number))


_installed: list[StopSignals] = []
_previous_handlers: dict[int, Any] = {}
_relays: list[SignalRelay] = []
"""At most one relay, which receives signals on a background thread through ``signal.set_wakeup_fd``."""
_handled: set[int] = set()
"""Signals that the main thread has already handled. The background thread skips them."""
_diverted: dict[int, Callable[[FrameType | None], object]] = {}


def _is_unclaimed(number: int) -> bool:
    """Return whether ProcGuard may handle a signal, because no other code has a use for it."""
    if number == signal.SIGALRM:  # a script's watchdog may rely on its default action
        return False
    handler = signal.getsignal(number)
    # Python does not know of a handler that native code has installed, such as ``faulthandler``.
    is_fatal = handler is signal.SIG_DFL and not signal_in_mask(os.getpid(), number)
    return is_fatal or handler is _handle_on_main_thread


def _handle_on_main_thread(number: int, frame: FrameType | None) -> None:
    if handle := _diverted.pop(number, None):
        handle(frame)
    _handled.add(number)
    _notify(number, tuple(_installed))
    # No Manager needs this signal any longer, so pass it to the handler that was there before.
    if _restore(number):
        signal.raise_signal(number)


def _handle_on_background_thread(number: int) -> None:
    if signal.getsignal(number) is _handle_on_main_thread:
        installed = tuple(_installed)
        time.sleep(HANDLER_GRACE_S)
        if number not in _handled:
            _notify(number, [receiver for receiver in installed if receiver in _installed])


def _notify(number: int, installed: Sequence[StopSignals]) -> None:
    for receiver in installed:
        if receiver.handles(number):
            receiver.notify(number)


def _close_relay() -> None:
    if _relays:
        _relays[0].close()
        _relays.clear()


def _restore(number: int) -> bool:
    """Restore a signal's previous handler if no Manager needs it, and return whether it was restored."""
    if number not in _previous_handlers or any(receiver.handles(number) for receiver in _installed):
        return False
    handler = _previous_handlers[number]
    is_ours = signal.getsignal(number) is _handle_on_main_thread  # otherwise the script has replaced it
    if is_ours:
        signal.signal(number, signal.SIG_DFL if handler is None else handler)
    del _previous_handlers[number]
    return is_ours


def _reset_after_fork() -> None:
    _installed.clear()  # makes close() a no-op in the child
    _close_relay()
    while _previous_handlers:
        number, _ = _previous_handlers.popitem()
        signal.signal(number, signal.SIG_DFL if number in _FATAL_IN_CHILDREN else signal.SIG_IGN)


os.register_at_fork(after_in_child=_reset_after_fork)
