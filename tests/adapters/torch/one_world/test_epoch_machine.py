"""The phases of an epoch loop, without a model or a loader."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

pytest.importorskip("torch")

from procguard.adapters.torch.one_world.epochs.machine import EpochMachine, Phase
from procguard.errors import UsageError


def running():
    machine = EpochMachine()
    machine.begin()
    machine.begin_epoch()
    return machine


@given(st.lists(st.lists(st.integers(0, 3), max_size=4), max_size=4))
def test_each_batch_with_updates_is_one_step_that_ends_once_even_after_an_evaluation(epochs):
    machine, ended = running(), 0
    for batches in epochs:
        for updates in batches:
            if machine.is_step_complete:
                machine.end_step()
                ended += 1
            machine.batch_fetched(is_evaluation=False)
            for _ in range(updates):
                machine.updated()
        assert machine.has_epoch_read_loader == bool(batches)
        assert machine.has_epoch_trained == any(batches)
        machine.batch_fetched(is_evaluation=True)
        machine.end_epoch()
        machine.begin_epoch()
    steps = sum(updates > 0 for batches in epochs for updates in batches)
    assert machine.steps == ended + machine.is_step_complete == steps
    assert machine.epoch == len(epochs)


@pytest.mark.parametrize(
    ("has_updated", "phase", "epoch"), [(False, Phase.INTERRUPTED, 0), (True, Phase.RUNNING, 1)]
)
def test_only_a_loop_that_has_updated_keeps_its_step_and_epoch_after_an_error(has_updated, phase, epoch):
    machine = running()
    machine.batch_fetched(is_evaluation=False)
    if has_updated:
        machine.updated()
    machine.error_raised()
    assert machine.phase is phase
    assert machine.is_in_loop
    machine.stop_training()
    assert machine.phase is Phase.CLOSING
    machine.end_epoch()
    assert machine.epoch == epoch
    machine.close()
    machine.stop_training()
    assert machine.phase is Phase.CLOSED


def test_a_loop_runs_once_and_ends_no_step_before_that():
    with pytest.raises(UsageError, match="already run"):
        running().begin()
    unused = EpochMachine()
    for _ in range(2):
        with pytest.raises(UsageError, match="train inside"):
            unused.end_step()
        unused.stop_training()
    assert not (unused.has_epoch_trained or unused.has_epoch_read_loader)


@pytest.mark.parametrize("has_updated", [False, True])
def test_a_rank_with_fewer_batches_ends_its_peers_step_and_counts_what_it_has_missed(has_updated):
    machine = running()
    assert machine.missed_steps == 0
    if has_updated:
        machine.updated()
    machine.peers_wait()
    assert machine.is_step_complete
    machine.end_step()
    assert not machine.is_step_complete
    assert machine.updated() != has_updated
    for step in (5, 3):
        machine.job_reached(step)
    assert (machine.steps, machine.missed_steps) == (1, 4)
