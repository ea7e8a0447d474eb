"""``Deadlines`` and ``Timeouts``, heap-based collections of keyed timers, tested in virtual time.

A stall is a period in which the process that checks the timers did not run.
"""

from __future__ import annotations

from math import inf

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from procguard.system import deadlines as module
from procguard.system.deadlines import Deadlines, Timeouts


def due(deadlines: Deadlines[str], now: float) -> list[str]:
    return list(deadlines.due(now))


def test_a_new_collection_has_no_deadlines() -> None:
    deadlines: Timeouts[str] = Timeouts()
    assert deadlines.next() == inf
    assert due(deadlines, 1e9) == []
    assert "a" not in deadlines


def test_a_deadline_expires_once_and_not_early() -> None:
    deadlines: Timeouts[str] = Timeouts()
    deadlines.start("a", 10.0, 1.0)
    assert "a" in deadlines
    assert deadlines.next() == 11.0
    assert due(deadlines, 10.999) == []
    assert due(deadlines, 11.0) == ["a"]
    assert "a" not in deadlines
    assert due(deadlines, 99.0) == []


def test_deadlines_expire_in_chronological_order() -> None:
    deadlines: Timeouts[str] = Timeouts()
    for key, length_s in (("c", 3.0), ("a", 1.0), ("b", 2.0), ("d", 4.0)):
        deadlines.start(key, 0.0, length_s)
    assert due(deadlines, 3.0) == ["a", "b", "c"]


def test_renewal_resets_a_timeout_to_its_full_duration() -> None:
    deadlines: Timeouts[str] = Timeouts()
    deadlines.start("a", 0.0, 1.0)
    deadlines.renew("a", 0.7)
    assert due(deadlines, 1.0) == []
    assert deadlines.next() == 1.7
    assert due(deadlines, 1.7) == ["a"]


def test_restarting_a_timeout_can_move_it_earlier_or_later() -> None:
    deadlines: Timeouts[str] = Timeouts()
    deadlines.start("a", 0.0, 5.0)
    deadlines.start("a", 1.0, 1.0)
    assert deadlines.next() == 2.0
    deadlines.start("a", 1.5, 10.0)
    assert due(deadlines, 5.0) == []
    assert due(deadlines, 11.5) == ["a"]


def test_a_removed_deadline_never_expires_and_can_be_restarted() -> None:
    deadlines: Timeouts[str] = Timeouts()
    deadlines.start("a", 0.0, 1.0)
    deadlines.remove("a")
    deadlines.remove("never started")
    assert due(deadlines, 2.0) == []
    deadlines.start("a", 2.0, 1.0)
    assert due(deadlines, 3.0) == ["a"]


def test_long_stall_resets_every_timeout_to_its_full_duration() -> None:
    deadlines: Timeouts[str] = Timeouts()
    deadlines.start("a", 0.0, 1.0)
    deadlines.start("b", 0.0, 2.0)
    deadlines.prolong_all(50.0, 50.0)
    deadlines.start("c", 50.5, 1.0)
    assert due(deadlines, 50.99) == []
    assert due(deadlines, 51.5) == ["a", "c"]
    assert due(deadlines, 52.0) == ["b"]


def test_a_short_stall_extends_a_long_timeout_by_twice_the_duration_of_the_stall() -> None:
    deadlines: Timeouts[str] = Timeouts()
    deadlines.start("a", 0.0, 60.0)
    deadlines.prolong_all(30.0, 0.25)
    deadlines.prolong_all(40.0, 0.25)
    assert due(deadlines, 60.75) == []
    assert due(deadlines, 61.0) == ["a"]


def test_a_deadline_removed_during_iteration_is_not_yielded() -> None:
    deadlines: Timeouts[str] = Timeouts()
    for key in "abc":
        deadlines.start(key, 0.0, 1.0)
    passed = []
    for key in deadlines.due(1.0):
        passed.append(key)
        deadlines.remove("b")
    assert passed == ["a", "c"]


def test_repeatedly_starting_and_renewing_one_timeout_uses_one_heap_entry() -> None:
    deadlines: Timeouts[str] = Timeouts()
    for number in range(100):
        deadlines.start("a", number / 100, 2.0)
        deadlines.renew("a", number / 100)
    assert len(deadlines._heap) == 1


def test_the_heap_shrinks_after_a_bulk_removal() -> None:
    deadlines: Timeouts[int] = Timeouts()
    for number in range(5_000):
        deadlines.start(number, 0.0, 5.0)
    for number in range(5_000):
        deadlines.remove(number)
    assert len(deadlines._heap) <= module.STALE_MAX


def test_the_heap_stays_bounded_when_deadlines_are_shortened_or_removed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "STALE_MAX", 10)
    deadlines: Timeouts[int] = Timeouts()
    for number in range(1_000):
        deadlines.start(0, 0.0, 5_000.0 - number)
        deadlines.start(number, 0.0, 1e9)
        deadlines.remove(number - 3)
    running = [number for number in range(1_000) if number in deadlines]
    assert running == [0, 997, 998, 999]
    assert len(deadlines._heap) <= 2 * len(running) + 10
    assert len(deadlines._queued) <= len(deadlines._heap)
    assert len(deadlines._lengths) == len(deadlines._deadlines) == len(running)


def test_absolute_deadlines_can_be_set_and_moved() -> None:
    deadlines: Deadlines[str] = Deadlines()
    deadlines.set("a", 5.0)
    deadlines.set("b", 3.0)
    deadlines.set("a", 7.0)
    assert due(deadlines, 6.0) == ["b"]
    deadlines.set("a", 6.5)
    assert deadlines.next() == 6.5
    assert due(deadlines, 6.5) == ["a"]
    assert due(deadlines, 9.0) == []


_KEYS = st.sampled_from("abc")
_LENGTHS = st.sampled_from([0.0, 0.5, 1.0, 5.0])
_STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("start"), _KEYS, _LENGTHS),
        st.tuples(st.just("renew"), _KEYS),
        st.tuples(st.just("remove"), _KEYS),
        st.tuples(st.just("stall"), st.sampled_from([0.25, 4.0])),
        st.tuples(st.just("advance"), st.sampled_from([0.0, 0.25, 0.5, 1.0, 4.0])),
    ),
    max_size=40,
)


@settings(max_examples=300)
@given(_STEPS)
def test_timeouts_expire_as_in_a_brute_force_model_under_random_operations(steps: list[tuple]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "STALE_MAX", 1)
        agrees_with_a_naive_model(steps)


def agrees_with_a_naive_model(steps: list[tuple]) -> None:
    deadlines: Timeouts[str] = Timeouts()
    ends: dict[str, float] = {}
    lengths: dict[str, float] = {}
    now = 0.0
    for verb, *arguments in steps:
        if verb == "start":
            key, length_s = arguments
            deadlines.start(key, now, length_s)
            lengths[key] = length_s
            ends[key] = now + length_s
        elif verb == "renew" and arguments[0] in ends:
            deadlines.renew(arguments[0], now)
            ends[arguments[0]] = now + lengths[arguments[0]]
        elif verb == "remove":
            deadlines.remove(arguments[0])
            ends.pop(arguments[0], None)
        elif verb == "stall":
            now += arguments[0]
            deadlines.prolong_all(now, arguments[0])
            ends = {key: min(end + 2 * arguments[0], now + lengths[key]) for key, end in ends.items()}
        elif verb == "advance":
            now += arguments[0]
            passed = due(deadlines, now)
            assert sorted(passed) == sorted(key for key, end in ends.items() if end <= now)
            assert [ends[key] for key in passed] == sorted(ends[key] for key in passed)
            ends = {key: end for key, end in ends.items() if key not in passed}
            assert deadlines.next() > now
        assert {key for key in "abc" if key in deadlines} == set(ends)
        assert deadlines.next() <= min(ends.values(), default=inf)


def test_a_postponed_deadline_expires_after_an_earlier_one_in_the_same_call() -> None:
    deadlines: Deadlines[str] = Deadlines()
    for key, ends_at in (("a", 1.0), ("b", 2.0), ("a", 3.0)):
        deadlines.set(key, ends_at)
    assert due(deadlines, 3.0) == ["b", "a"]
