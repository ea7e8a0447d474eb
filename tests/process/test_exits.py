"""How the supervisor classifies a worker's exit from its wait status, and the resulting worker state."""

from __future__ import annotations

import pytest

from procguard.process.exits import (
    Exit,
    ExitKind,
    Stop,
    StopReason,
    WorkerState,
    classify,
    may_have_message,
    not_started,
    state_after,
)

CORE_DUMPED = 0x80


@pytest.mark.parametrize(
    ("status", "oom", "kind", "text"),
    [
        (0, False, ExitKind.CLEAN, "exit code 0"),
        (3 << 8, False, ExitKind.ERROR, "exit code 3"),
        (3 << 8, True, ExitKind.ERROR, "exit code 3"),
        (127 << 8, False, ExitKind.ERROR, "exit code 127 (a command was not found)"),
        (9, False, ExitKind.SIGNAL, "killed by SIGKILL"),
        (9, True, ExitKind.OOM, "killed by the OOM killer"),
        (11 | CORE_DUMPED, True, ExitKind.SIGNAL, "killed by SIGSEGV, core dumped"),
        (None, False, ExitKind.UNKNOWN, "exited with unknown status"),
    ],
)
def test_wait_status_determines_the_exit_kind_and_text(
    status: int | None, oom: bool, kind: ExitKind, text: str
) -> None:
    exit_ = classify(status, oom=oom)
    assert (exit_.kind, exit_.text) == (kind, text)
    assert state_after(exit_) is (WorkerState.FINISHED if kind is ExitKind.CLEAN else WorkerState.FAILED)


def test_exit_code_and_signal_are_separate_fields() -> None:
    assert classify(3 << 8) == Exit(ExitKind.ERROR, 3, None, False, "exit code 3")
    segfault = classify(11 | CORE_DUMPED)
    assert (segfault.code, segfault.signal, segfault.core_dumped) == (None, "SIGSEGV", True)


@pytest.mark.parametrize("status", [0, 1 << 8, 9, 15, None])
@pytest.mark.parametrize("oom", [False, True])
@pytest.mark.parametrize("reason", StopReason)
def test_a_watchdog_stop_counts_as_failed_and_other_requested_stops_as_stopped(
    status: int | None, oom: bool, reason: StopReason
) -> None:
    """The wait status and the OOM flag do not affect the classification of a requested stop."""
    exit_ = classify(status, stop=Stop(reason), oom=oom)
    hung = reason is StopReason.WATCHDOG
    assert exit_.kind is (ExitKind.WATCHDOG if hung else ExitKind.OPERATOR)
    assert state_after(exit_) is (WorkerState.FAILED if hung else WorkerState.STOPPED)


def test_exit_text_includes_the_stop_reason() -> None:
    hung = classify(9, stop=Stop(StopReason.WATCHDOG, "no heartbeat for 10.0 s"))
    assert (hung.text, hung.signal) == ("hung: no heartbeat for 10.0 s", "SIGKILL")
    assert classify(15, stop=Stop(StopReason.OPERATOR)).text == "stopped by operator"


def test_the_workers_error_message_is_appended_to_the_exit_text_unless_a_stop_was_requested() -> None:
    assert classify(1 << 8, message="ValueError: x") == Exit(
        ExitKind.ERROR, 1, text="exit code 1: ValueError: x"
    )
    assert classify(1 << 8, stop=Stop(StopReason.OPERATOR), message="x").text == "stopped by operator"


@pytest.mark.parametrize(
    ("status", "expects_message"),
    [(0, False), (1 << 8, True), (6 | CORE_DUMPED, True), (9, False), (None, False)],
)
def test_an_error_message_on_stderr_is_expected_only_after_a_nonzero_exit_code_or_sigabrt(
    status: int | None, expects_message: bool
) -> None:
    assert may_have_message(status) is expects_message


def test_failed_start_puts_the_worker_in_the_failed_state() -> None:
    assert state_after(not_started("no such file")) is WorkerState.FAILED
