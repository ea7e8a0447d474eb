"""``StopSignals`` runs a callback when a signal requests a graceful stop, for example on preemption.

The ``stops`` fixture handles SIGTERM and SIGUSR1 as stop signals and records each callback.
"""

from __future__ import annotations

import ctypes
import os
import signal
import threading
import time
from collections.abc import Iterator

import pytest

from procguard.client.stop_signals import StopSignals
from procguard.errors import UsageError
from procguard.system.signal_relay import SignalRelay


@pytest.fixture
def stops() -> Iterator[list[str]]:
    """Yield a list that records each SIGTERM and SIGUSR1."""
    calls: list[str] = []
    signals = StopSignals(["SIGTERM", "usr1"])
    signals.install(calls.append)
    yield calls
    signals.close()
    assert signal.getsignal(signal.SIGTERM) is signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
def test_a_stop_signal_calls_the_callback_with_its_name(stops: list[str], number: int) -> None:
    signal.raise_signal(number)
    assert stops == [signal.Signals(number).name]


def test_a_forked_child_ignores_the_stop_signal_sigusr1_but_is_terminated_by_sigterm(
    stops: list[str],
) -> None:
    child = os.fork()
    if child == 0:
        signal.raise_signal(signal.SIGUSR1)
        signal.raise_signal(signal.SIGTERM)  # the signal that multiprocessing.Process.terminate() sends
        os._exit(1)
    _, status = os.waitpid(child, 0)
    assert os.WTERMSIG(status) == signal.SIGTERM
    assert stops == []


def test_two_callbacks_for_the_same_signal_are_each_called_until_their_handler_is_closed() -> None:
    calls: list[str] = []
    first, second = StopSignals(["SIGTERM", "USR2"]), StopSignals(["SIGTERM"])
    first.install(lambda name: calls.append(f"first {name}"))
    second.install(lambda name: calls.append(f"second {name}"))
    signal.raise_signal(signal.SIGTERM)
    first.close()
    signal.raise_signal(signal.SIGTERM)
    assert calls == ["first SIGTERM", "second SIGTERM", "second SIGTERM"]
    assert signal.getsignal(signal.SIGUSR2) is signal.SIG_DFL
    second.close()
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


def test_close_from_a_non_main_thread_restores_the_previous_signal_handler() -> None:
    calls: list[object] = []
    signal.signal(signal.SIGUSR2, lambda number, frame: calls.append("as before"))
    try:
        signals = StopSignals(["USR2"])
        signals.install(calls.append)
        closing = threading.Thread(target=signals.close)
        closing.start()
        closing.join()
        signal.raise_signal(signal.SIGUSR2)
        assert calls == ["as before"]
    finally:
        signal.signal(signal.SIGUSR2, signal.SIG_DFL)


@pytest.mark.parametrize(
    ("names", "expected_error"),
    [(["SIGNAL"], "stop_signals: 'SIGNAL'"), ([9], "SIGKILL cannot be caught")],
)
def test_an_unknown_or_uncatchable_signal_is_rejected_with_an_error_that_names_it(
    names: list[str | int], expected_error: str
) -> None:
    with pytest.raises(UsageError, match=expected_error):
        StopSignals(names)


def test_creating_stop_signal_handlers_outside_the_main_thread_raises_usage_error() -> None:
    errors: list[UsageError] = []

    def create_handlers() -> None:
        StopSignals([])
        try:
            StopSignals(["SIGTERM"])
        except UsageError as error:
            errors.append(error)

    thread = threading.Thread(target=create_handlers)
    thread.start()
    thread.join()
    assert "main thread" in str(errors[0])


def test_the_callback_runs_even_while_the_main_thread_is_blocked_in_native_code():
    libc, semaphore = ctypes.CDLL(None), ctypes.create_string_buffer(64)
    libc.sem_init(semaphore, 0, 0)
    earlier, writer = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(writer)
    threads, signals = [], StopSignals(["SIGUSR1"])
    signals.install(lambda name: (threads.append(threading.current_thread()), libc.sem_post(semaphore)))

    def send():  # Signal the timer thread, so that the main thread stays blocked.
        signal.pthread_kill(threading.get_ident(), signal.SIGUSR1)

    threading.Timer(0.1, send).start()
    assert libc.sem_timedwait(semaphore, (ctypes.c_long * 2)(int(time.time()) + 30, 0)) == 0
    signals.close()
    assert threads and os.read(earlier, 1)[0] == signal.SIGUSR1
    assert signal.set_wakeup_fd(-1) == writer
    os.close(earlier)
    os.close(writer)


def test_a_script_that_claims_sigusr2_later_keeps_it_although_it_calls_the_earlier_handler():
    stops = []
    signals = StopSignals(["SIGUSR1"])
    signals.install(stops.append)

    def handler(number, frame):
        earlier(number, frame)

    earlier = signal.signal(signal.SIGUSR2, handler)
    signal.raise_signal(signal.SIGUSR2)
    signals.close()
    assert signal.signal(signal.SIGUSR2, signal.SIG_DFL) is handler
    assert stops == []


def test_a_closed_relay_leaves_no_thread_behind():
    before = set(threading.enumerate())
    SignalRelay(lambda number: None).close()
    assert set(threading.enumerate()) <= before
