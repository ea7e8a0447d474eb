"""``TrainState`` holds a replica's registered state dicts and its progress counters, such as the step.

``save()`` takes a snapshot of both for a lagging peer, which restores it with ``load()``. The trainer blocks
snapshots between ``disallow_read()`` and ``allow_read()``, for example during an optimizer step.
"""

from __future__ import annotations

import threading

import pytest

from procguard.client.step.train_state import DEFAULT_PART, Progress, TrainState
from procguard.errors import CheckpointError, UsageError


def state_of(parts: dict[str, dict[str, int]]) -> TrainState:
    """Return a state whose parts are the given dicts, which a load updates in place."""
    state = TrainState()
    for key, part in parts.items():
        state.register(key, part.update, lambda part=part: dict(part))
    return state


def test_a_commit_advances_the_step_and_batch_counters_and_records_the_quorum_id() -> None:
    state = TrainState()
    state.commit(quorum_id=7, batches=4)
    state.commit(quorum_id=9, batches=3)
    assert state.progress == Progress(step=2, committed_in=9, batches=7)


def test_consecutive_failed_steps_are_counted_and_a_commit_resets_the_count() -> None:
    state = TrainState()
    state.fail()
    state.fail()
    assert state.progress.commit_failures == 2
    state.commit(1, 1)
    assert state.progress.commit_failures == 0


def test_load_restores_the_state_dicts_and_progress_counters_saved_by_another_replica() -> None:
    source = state_of({DEFAULT_PART: {"w": 5}, "optimizer": {"lr": 2}})
    source.commit(3, 2)
    model, optimizer = {"w": 0}, {"lr": 0}
    healer = state_of({DEFAULT_PART: model, "optimizer": optimizer})
    healer.load(source.save())
    assert (model, optimizer) == ({"w": 5}, {"lr": 2})
    assert healer.progress == source.progress


def test_a_load_that_fails_partway_raises_and_resets_the_progress_counters_to_zero() -> None:
    source = state_of({"a": {"w": 5}, "b": {"w": 6}})
    source.commit(3, 2)
    healer = state_of({"a": {"w": 0}})
    healer.commit(1, 1)
    with pytest.raises(CheckpointError, match=r"KeyError.*'b'"):
        healer.load(source.save())
    assert healer.progress == Progress()


NEGATIVE = {"step": -1, "batches_committed": 0}


@pytest.mark.parametrize(
    "saved", [{}, {"step": 1}, {"step": "x", "batches_committed": 1}, NEGATIVE, None, [1]]
)
def test_load_progress_raises_for_a_malformed_dict_and_leaves_the_step_unchanged(saved: object) -> None:
    state = TrainState()
    state.commit(3, 2)
    with pytest.raises(UsageError, match="not a state dict of a Manager"):
        state.load_progress(saved)  # type: ignore[arg-type]
    assert state.progress.step == 1


def test_progress_counters_round_trip_through_save_progress_and_load_progress() -> None:
    state = TrainState()
    state.commit(3, 2)
    other = TrainState()
    other.load_progress(state.save_progress())
    assert other.progress == state.progress


def test_save_blocks_after_disallow_read_until_allow_read_is_called() -> None:
    state = state_of({DEFAULT_PART: {"w": 5}})
    saved: list[object] = []
    state.disallow_read()
    state.disallow_read()
    reader = threading.Thread(target=lambda: saved.append(state.save()))
    reader.start()
    reader.join(0.05)
    assert not saved
    state.allow_read()
    reader.join(10)
    assert saved
    state.allow_read()


def test_save_raises_checkpoint_error_if_reading_stays_disallowed_past_its_timeout() -> None:
    state = state_of({DEFAULT_PART: {"w": 5}})
    state.disallow_read()
    with pytest.raises(CheckpointError, match="needs its allow_state_dict_read"):
        state.save(0.001)
    state.allow_read()
    assert state.save(0.001)["user"] == {DEFAULT_PART: {"w": 5}}


def test_a_redundant_allow_read_does_not_release_the_lock_held_by_a_save_in_progress() -> None:
    """A later ``disallow_read()`` must still wait for the save to finish."""
    state = TrainState()
    reading, may_finish = threading.Event(), threading.Event()
    events: list[str] = []

    def save() -> str:
        reading.set()
        may_finish.wait(30)
        events.append("read")
        return "value"

    state.register(DEFAULT_PART, lambda part: None, save)
    saved: list[object] = []
    reader = threading.Thread(target=lambda: saved.append(state.save()["user"]))
    reader.start()
    assert reading.wait(30)
    state.allow_read()
    writer = threading.Thread(target=lambda: (state.disallow_read(), events.append("disallowed")))
    writer.start()
    writer.join(0.05)  # disallow_read() would return here if the lock had been released
    may_finish.set()
    writer.join(30)
    reader.join(30)
    assert saved == [{DEFAULT_PART: "value"}]
    assert events == ["read", "disallowed"]
    state.allow_read()


def test_a_failed_load_keeps_the_count_of_commit_failures() -> None:
    """The replica uses the failure count to choose a different peer to fetch the state from next time."""
    healer = TrainState()
    healer.fail()
    with pytest.raises(CheckpointError):
        healer.load(state_of({"a": {"w": 5}}).save())
    assert healer.progress == Progress(commit_failures=1)
