"""Comparison of the old and new configuration when ProcGuard's process supervisor reloads its config file.

The comparison classifies each worker as started, restarted, stopped or unchanged, and finds the changed
settings.
"""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from procguard.guard.recovery.config_diff import WorkerChanges, changed_keys, diff_workers

WORKERS = st.dictionaries(st.sampled_from("abcdef"), st.integers(0, 2))
WORKER_ID_SETS = st.sets(st.sampled_from("abcdef"))


def test_workers_are_classified_as_started_restarted_stopped_or_unchanged() -> None:
    before = {"same": 1, "down": 1, "changed": 1, "changed while down": 1, "gone": 1, "old": 1}
    after = {"new": 1, "same": 1, "down": 1, "changed": 2, "changed while down": 2, "old": 1}
    running = {"same", "changed", "gone", "old"}
    assert diff_workers(before, after, running=running, outdated=["old"]) == WorkerChanges(
        started=("new", "changed while down"),
        restarted=("changed", "old"),
        stopped=("gone",),
        unchanged=("same", "down"),
    )


@given(before=WORKERS, after=WORKERS, running=WORKER_ID_SETS, outdated=WORKER_ID_SETS)
def test_each_worker_is_classified_exactly_once_for_any_pair_of_configurations(
    before: dict[str, int], after: dict[str, int], running: set[str], outdated: set[str]
) -> None:
    """The workers in ``outdated`` still run with an older configuration, so they must count as changed."""
    change = diff_workers(before, after, running=running, outdated=outdated)
    listed = [worker_id for ids in change for worker_id in ids]
    assert sorted(listed) == sorted({*before, *after})
    assert set(change.stopped) == before.keys() - after.keys()
    assert all(before[w] == after[w] and w not in outdated for w in change.unchanged)
    assert set(change.restarted) <= running
    assert not set(change.started) & running


@given(workers=WORKERS, running=WORKER_ID_SETS)
def test_all_workers_are_classified_as_unchanged_if_the_configurations_are_identical(
    workers: dict[str, int], running: set[str]
) -> None:
    assert diff_workers(workers, dict(workers), running=running) == WorkerChanges(unchanged=tuple(workers))


def test_differing_keys_are_returned_as_dotted_paths() -> None:
    before = {"a": {"b": 1, "c": {"d": 1}}, "e": 1, "gone": 1}
    after = {"a": {"b": 1, "c": {"d": 2}}, "e": 1, "new": {"x": 1}}
    assert list(changed_keys(before, after)) == ["a.c.d", "gone", "new"]
    assert not list(changed_keys(before, before))
