"""Which jobs ``auto_prepare`` runs as one world, and which ones get a Manager."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

import torch

from procguard.adapters.auto.mode import ModeChoice
from procguard.adapters.torch import Checkpointer, prepare
from procguard.client.on_success import read_deferred
from procguard.errors import UsageError
from procguard.snapshots.state_keys import OLD_LOOP_KEY


@pytest.mark.parametrize(
    ("variables", "options", "is_one_world"),
    [
        ({}, {}, True),
        ({}, {"keep_checkpoints": 1, "min_replica_size": None}, True),
        ({}, {"global_batch_size": 8}, False),
        ({"PROCGUARD_ELASTIC": "1"}, {}, False),
        ({"PROCGUARD_LIGHTHOUSE": "127.0.0.1:1"}, {}, False),
        ({"REPLICA_GROUP_ID": "0", "NUM_REPLICA_GROUPS": "2"}, {}, False),
    ],
)
def test_a_new_job_is_one_world_unless_it_needs_a_manager(
    variables, options, is_one_world, tmp_path, monkeypatch
):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert ModeChoice({"checkpoint_dir": tmp_path, **options}).is_one_world is is_one_world


def test_a_directory_of_a_manager_keeps_its_manager(tmp_path):
    model = torch.nn.Linear(1, 1)
    optimizer, loader = torch.optim.SGD(model.parameters()), torch.utils.data.DataLoader(torch.ones(2, 1))
    manager, model, optimizer, loader = prepare(model, optimizer, loader, checkpoint_dir=tmp_path)
    optimizer.zero_grad()
    model(loader.take()).backward()
    optimizer.step()
    manager.shutdown()
    assert not ModeChoice({"checkpoint_dir": tmp_path}).is_one_world


def test_a_directory_of_one_world_stays_so_or_is_rejected(tmp_path, monkeypatch):
    loop = SimpleNamespace(state_dict=dict, load_state_dict=print)
    with Checkpointer(tmp_path, state={OLD_LOOP_KEY: loop}) as checkpointer:
        checkpointer.end_step()
    monkeypatch.setenv("PROCGUARD_ELASTIC", "1")
    assert ModeChoice({"checkpoint_dir": tmp_path}).is_one_world
    with pytest.raises(UsageError, match="holds a job without replicas"):
        assert ModeChoice({"checkpoint_dir": tmp_path, "min_replica_size": 2}).is_one_world


def train(choice, steps):
    loop = SimpleNamespace(state_dict=dict, load_state_dict=print)
    with choice.next_training() as training:
        training.number = training.previous + 1
        with Checkpointer(**training.options, state={OLD_LOOP_KEY: loop}) as saver:
            saver.end_step()
        if not steps:
            raise SystemExit(143)
        training.steps = steps
    return training.earlier_steps


def test_the_steps_of_trainings_add_up_and_only_a_skipped_training_is_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr("os._exit", (codes := []).append)
    stopped, shortened = (ModeChoice({"checkpoint_dir": tmp_path}) for _ in range(2))
    assert [train(stopped, 30), train(stopped, 5)] == [0, 30]
    with pytest.raises(SystemExit):
        train(stopped, 0)
    stopped.check_at_exit()
    assert codes == []
    train(shortened, 30)
    shortened.check_at_exit()
    assert codes == [2]
    monkeypatch.setenv("PROCGUARD_ON_SUCCESS_FILE", str(tmp_path / "deferred"))
    shortened.check_at_exit(is_certain=False)
    assert codes == [2] and read_deferred(tmp_path / "deferred")[0].error
