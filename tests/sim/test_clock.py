"""``VirtualClock``, the simulator's event scheduler, which runs callbacks in simulated time."""

from __future__ import annotations

import pytest

from stress.sim.clock import VirtualClock


def test_callbacks_run_in_order_at_their_scheduled_time() -> None:
    clock, seen = VirtualClock(), list[tuple[str, float]]()
    for name, when in (("late", 2.0), ("first", 1.0), ("second", 1.0), ("beyond", 3.5)):
        clock.at(when, lambda name=name: seen.append((name, clock.now)))
    clock.run_until(3.0)
    assert seen == [("first", 1.0), ("second", 1.0), ("late", 2.0)]
    assert (clock.now, clock.events) == (3.0, 3)


def test_a_callback_can_schedule_and_cancel_others() -> None:
    clock, seen = VirtualClock(), list[str]()
    doomed = clock.at(1.5, seen.append, "never")
    clock.at(1.0, lambda: clock.after(0.2, seen.append, "child"))
    clock.at(1.1, clock.cancel, doomed)
    clock.run_until(2.0)
    assert seen == ["child"]


def test_callback_scheduled_in_the_past_runs_at_the_current_time() -> None:
    clock, seen = VirtualClock(), list[float]()
    clock.run_until(5.0)
    clock.at(1.0, lambda: seen.append(clock.now))
    clock.run_until(5.0)
    assert seen == [5.0]


def test_callback_that_reschedules_itself_forever_without_a_delay_raises_an_error() -> None:
    clock = VirtualClock()

    def spin() -> None:
        clock.after(0.0, spin)

    spin()
    with pytest.raises(AssertionError, match="time does not advance"):
        clock.run_until(1.0)
