"""The ``sys.excepthook`` and fork hooks that ``Membership`` installs, tested with fake memberships.

A ``Membership`` is a trainer's registration with the lighthouse, and a process can have several. Each one
reports an uncaught exception as the cause of the trainer's exit. The exception is then passed to the
previously installed ``sys.excepthook``.
"""

from __future__ import annotations

import gc
import sys
from types import TracebackType
from typing import Any

import pytest

from procguard.client.membership import membership as module
from tests.client.fakes import FakeMembership

HookCalls = list[tuple[type[BaseException], BaseException, TracebackType | None]]


@pytest.fixture
def hook_calls(monkeypatch: pytest.MonkeyPatch) -> HookCalls:
    """Replace ``sys.excepthook`` with a recorder, and return the list of its calls."""
    hook_calls: HookCalls = []
    monkeypatch.setattr(sys, "excepthook", lambda *exception: hook_calls.append(exception))
    monkeypatch.setattr(module, "_previous_hook", None)
    return hook_calls


def register(membership: Any) -> None:
    module._register(membership)


def uncaught() -> ValueError:
    error = ValueError("bad")
    sys.excepthook(ValueError, error, None)
    return error


def test_every_membership_reports_an_uncaught_exception_and_the_previous_excepthook_runs_once(
    hook_calls: HookCalls,
) -> None:
    first, second = FakeMembership(), FakeMembership()
    register(first)
    register(second)
    error = uncaught()
    assert first.reported == second.reported == [error]
    assert hook_calls == [(ValueError, error, None)]


def test_keyboard_interrupt_reaches_the_previous_excepthook_but_is_not_reported_as_a_failure(
    hook_calls: HookCalls,
) -> None:
    """An exit caused by SIGINT counts as a graceful stop."""
    membership = FakeMembership()
    register(membership)
    sys.excepthook(KeyboardInterrupt, KeyboardInterrupt(), None)
    assert membership.reported == []
    assert len(hook_calls) == 1


def test_a_membership_that_left_the_job_or_was_garbage_collected_reports_nothing(
    hook_calls: HookCalls,
) -> None:
    left, collected = FakeMembership(), FakeMembership()
    register(left)
    register(collected)
    reported_by_collected = collected.reported
    del collected
    module._memberships.discard(left)  # type: ignore[arg-type]
    gc.collect()
    uncaught()
    assert left.reported == reported_by_collected == []
    assert len(hook_calls) == 1


def test_the_previous_hook_runs_even_if_reporting_the_exception_fails(
    hook_calls: HookCalls, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing_report(error: BaseException) -> None:
        raise OSError("no link")

    membership = FakeMembership()
    monkeypatch.setattr(membership, "report_uncaught", failing_report)
    register(membership)
    with pytest.raises(OSError, match="no link"):
        uncaught()
    assert len(hook_calls) == 1


def test_the_fork_hook_disables_inherited_memberships_so_that_they_report_no_exceptions(
    hook_calls: HookCalls,
) -> None:
    """The test calls the hook directly. ``test_manager`` covers a real fork."""
    membership = FakeMembership()
    register(membership)
    module._detach_all()
    assert membership.is_detached
    uncaught()
    assert membership.reported == []
