"""A job says whether it is protected, and a failed snapshot does not end it."""

from __future__ import annotations

from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from procguard.adapters.torch.one_world.transformers_loop import _ExportedAttributes
from procguard.errors import CheckpointError
from procguard.snapshots.server.core import SnapshotServer

pytest.importorskip("torch")

import torch
from torch import nn

from procguard.adapters.torch import Checkpointer
from procguard.adapters.torch.checkpointing.saving import copying
from procguard.errors import UnsupportedState
from procguard.snapshots.directory import CheckpointDirectory
from tests.adapters.torch.one_world.in_launcher import Crash, server  # noqa: F401
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("server")]


def train(directory, read=lambda step: {}, after_update=lambda model, step: None):
    """Return the step from which training resumed."""
    model, step = nn.Linear(512, 512), 0
    optimizer = torch.optim.SGD(model.parameters())
    state = {"own": SimpleNamespace(state_dict=lambda: read(step), load_state_dict=dict)}
    with suppress(Crash), Checkpointer(directory, model, optimizer, state, snapshot_every=1) as checkpointer:
        first = checkpointer.step
        for step in range(first + 1, 21):
            optimizer.step()
            after_update(model, step)
            checkpointer.end_step()
    return first


def crash_at_15(model, step):
    if step == 15:
        raise Crash


def test_a_healthy_job_prints_one_line(tmp_path, caplog):
    train(tmp_path)
    assert caplog.messages == ["The job is protected: its snapshot of step 1 has 1.0 MiB."]


def test_a_crash_while_unprotected_resumes_from_the_step_that_was_named(tmp_path, caplog):
    train(tmp_path, lambda step: {"file": object()} if step > 5 else {}, crash_at_15)
    (warning,) = caplog.messages[1:]
    assert warning.startswith("The job is unprotected since step 5, ") and "state.own.file" in warning
    assert train(tmp_path) == 5


def test_the_warning_is_withdrawn_when_snapshots_work_again(tmp_path, caplog, request):
    train(tmp_path, lambda step: {"file": object()} if step in (6, 7) else {}, crash_at_15)
    assert caplog.messages[-1] == "The job is protected again, since step 9."
    until(lambda: not any(request.getfixturevalue("server").warnings.values()))
    assert train(tmp_path) == 14


def test_state_that_was_passed_and_can_never_be_saved_is_an_error(tmp_path):
    with pytest.raises(UnsupportedState, match=r"state\.own\.file"):
        train(tmp_path, lambda step: {"file": object()})


@pytest.mark.parametrize("when", [1, 7])
def test_a_model_that_a_restart_could_not_load_is_reported_before_any_crash(tmp_path, caplog, when):
    def grow(model, step):
        if step == when:
            model.gate = nn.Parameter(torch.ones(1))

    train(tmp_path, after_update=grow)
    assert f"unprotected since step {when - 1}, " in caplog.messages[-1] and "'gate'" in caplog.messages[-1]
    assert ("is protected" in caplog.text) == (when > 1)


def test_a_job_without_memory_for_snapshots_is_not_called_protected(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(copying, "spare_bytes", lambda ranks: 0)
    train(tmp_path)
    assert "is protected" not in caplog.text and "unprotected between its checkpoints" in caplog.text


def test_the_first_checkpoint_reveals_a_shutdown_timeout_that_is_too_short(tmp_path, caplog, monkeypatch):
    model = nn.Linear(2, 2)
    with closing(SnapshotServer(shutdown_timeout_s=1e-6)) as hurried:
        monkeypatch.setenv(*hurried.environment.popitem())
        with Checkpointer(tmp_path, model, torch.optim.SGD(model.parameters()), checkpoint_every=1) as saver:
            saver.end_step()
            until(lambda: "Set --shutdown-timeout" in caplog.text)
        assert hurried._worker_writes.idle_s < float("inf")


def test_an_error_in_the_state_of_a_callback_is_logged_once_or_fails_a_snapshot_if_it_has_worked(caplog):
    results = [KeyError("early"), KeyError("early"), {"attributes": {"best": 1}}, KeyError("late")]
    exported = _ExportedAttributes("Stopper", Mock(state=Mock(side_effect=results)))
    assert [exported.save() for _ in range(3)] == [{}, {}, {"best": 1}]
    assert caplog.text.count("Stopper.state() raised KeyError('early')") == 1
    with pytest.raises(CheckpointError, match="late"):
        exported.save()


def test_one_failing_rank_of_three_reaches_the_console_the_last_line_and_the_report(job):
    script = Path(__file__).with_name("protection_script.py")
    options = "--nproc-per-node=3", "--checkpoint-dir=run", "--checkpoint-every=2", "--keep-checkpoints=1"
    output = job.launch(script, *options, arguments=(8, 20)).finish()
    warning = (
        "unprotected since step 7, because a snapshot failed on rank 2: OSError: the scratch disk is gone"
    )
    assert output.count("The job is protected") == 1 and output.count(warning) == 2
    assert "Finished at step 20" in output.splitlines()[-1] and warning in output.splitlines()[-1]
    assert warning in (job.directory / "run" / "report.html").read_text()
    assert CheckpointDirectory(job.directory / "run").steps() == [7]


def test_a_discovered_state_dict_that_begins_to_raise_is_reported_then(tmp_path, caplog):
    class Cache:
        def state_dict(self):
            if step > 3:
                raise OSError("no disk")
            return {"step": step}

        def load_state_dict(self, state):
            pass

    model, step = nn.Linear(1, 1), 0
    model.cache = Cache()
    with Checkpointer(tmp_path, model, snapshot_every=1) as checkpointer:
        for step in range(1, 6):  # noqa: B007
            checkpointer.end_step()
    assert (
        CheckpointDirectory(tmp_path).steps() == [3]
        and "unprotected since step 3" in caplog.text
        and "model.cache.state_dict() raised OSError" in caplog.text
    )
