"""Uncaught exceptions are reported, then passed to the previous hook. test_manager covers a real fork."""

from __future__ import annotations

import gc
import sys
from types import TracebackType
from typing import Any

import pytest

from procguard.client.membership import membership as module
from tests.client.fakes import FakeMembership

Told = list[tuple[type[BaseException], BaseException, TracebackType | None]]


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch) -> Told:
    """Replace ``sys.excepthook`` with a recorder, and return the list of its calls."""
    told: Told = []
    monkeypatch.setattr(sys, "excepthook", lambda *exception: told.append(exception))
    monkeypatch.setattr(module, "_previous_hook", None)
    return told


def follow(membership: Any) -> None:
    module._register(membership)


def uncaught() -> ValueError:
    error = ValueError("bad")
    sys.excepthook(ValueError, error, None)
    return error


def test_every_membership_reports_the_exception_and_the_previous_hook_runs_once(told: Told) -> None:
    first, second = FakeMembership(), FakeMembership()
    follow(first)
    follow(second)
    error = uncaught()
    assert first.reported == second.reported == [error]
    assert told == [(ValueError, error, None)]


def test_keyboard_interrupt_is_not_reported(told: Told) -> None:
    """An exit by SIGINT already counts as a requested stop."""
    membership = FakeMembership()
    follow(membership)
    sys.excepthook(KeyboardInterrupt, KeyboardInterrupt(), None)
    assert membership.reported == []
    assert len(told) == 1


def test_a_membership_that_left_or_was_collected_reports_nothing(told: Told) -> None:
    left = FakeMembership()
    follow(left)
    follow(FakeMembership())
    module._memberships.discard(left)  # type: ignore[arg-type]
    gc.collect()
    uncaught()
    assert left.reported == []
    assert len(told) == 1


def test_the_previous_hook_runs_even_if_reporting_the_exception_fails(
    told: Told, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(error: BaseException) -> None:
        raise OSError("no link")

    membership = FakeMembership()
    monkeypatch.setattr(membership, "report_uncaught", broken)
    follow(membership)
    with pytest.raises(OSError, match="no link"):
        uncaught()
    assert len(told) == 1


def test_a_forked_child_detaches_all_memberships(told: Told) -> None:
    membership = FakeMembership()
    follow(membership)
    module._detach_all()
    assert membership.is_detached
    uncaught()
    assert membership.reported == []
