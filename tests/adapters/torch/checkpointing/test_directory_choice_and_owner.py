"""How a worker chooses its checkpoint directory, reports it to the launcher, and identifies its owner."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

import torch

from procguard.adapters.torch import Checkpointer, prepare
from procguard.adapters.torch.replicas.manager.job_identity import job_of
from procguard.env import Address
from procguard.errors import UsageError
from procguard.snapshots import keeper
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.format import Job
from procguard.snapshots.owners import Ownership, check_owner
from tests.harness.waiting import until


def model_and_optimizer():
    model = torch.nn.Linear(2, 1)
    return {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr=0.1)}


def step_with_checkpointer(**options):
    with Checkpointer(**model_and_optimizer(), **options) as checkpointer:
        checkpointer.end_step()


def step_with_prepare(**options):
    manager, model, optimizer, _ = prepare(*model_and_optimizer().values(), None, **options)
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    manager.shutdown()


@pytest.mark.parametrize("step", [step_with_checkpointer, step_with_prepare])
def test_the_launchers_directory_is_the_default_and_an_argument_overrides_it(tmp_path, monkeypatch, step):
    (tmp_path / "default" / ".procguard-lease").mkdir(parents=True)
    monkeypatch.setenv("PROCGUARD_CHECKPOINT_DIR", str(tmp_path / "default"))
    step(checkpoint_dir=tmp_path / "explicit")
    step(keep_checkpoints=1)
    assert [CheckpointDirectory(tmp_path / name).steps() for name in ("default", "explicit")] == [[1], [1]]


def test_a_checkpointer_without_any_directory_is_rejected():
    with pytest.raises(UsageError, match="procguard-run --checkpoint-dir"):
        step_with_checkpointer()


def test_the_launcher_learns_the_directory_even_if_the_lighthouse_is_unreachable(tmp_path, monkeypatch):
    def join(*_):
        until((tmp_path / "report").exists)
        raise UsageError("no lighthouse")

    monkeypatch.setenv("PROCGUARD_DIRECTORY_REPORT", str(tmp_path / "report"))
    (tmp_path / "report").with_suffix(keeper.READY_SUFFIX).touch()  # the launcher has read the lease
    monkeypatch.setattr(
        "procguard.adapters.torch.replicas.manager.training_manager.TrainingManager._join", join
    )
    monkeypatch.chdir(tmp_path)
    with closing(keeper.SnapshotKeeper()) as node, pytest.raises(UsageError, match="no lighthouse"):
        monkeypatch.setenv(keeper.SOCKET_ENV_VAR, node.environment[keeper.SOCKET_ENV_VAR])
        step_with_prepare(checkpoint_dir="relative")
    assert (tmp_path / "report").read_text() == str(tmp_path / "relative")


def test_the_job_key_and_not_the_lighthouse_address_identifies_the_owner_of_a_directory(monkeypatch):
    def job(key, host, port):
        monkeypatch.setenv("PROCGUARD_JOB_KEY", key)
        return job_of(SimpleNamespace(job_id="default", lighthouse=Address(host, port)))

    monkeypatch.setenv("PROCGUARD_LIGHTHOUSE_FILE", "lighthouse")
    assert job("a", "192.0.2.1", 1).is_same(job("a", "192.0.2.2", 2))
    assert not job("a", "192.0.2.1", 1).is_same(job("b", "192.0.2.1", 1))


def test_only_the_same_replica_can_remove_the_lock_that_its_lost_node_left_on_the_directory(tmp_path):
    holder = (
        "import pathlib, sys; from procguard.snapshots.owners import Job, Ownership; "
        "held = Ownership(pathlib.Path(sys.argv[1]), Job('job', ('a',)), '1'); print(flush=True); input()"
    )
    command, next_job = [sys.executable, "-c", holder, tmp_path], Job("job", ("b",))
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as lost:
        lost.stdout.readline()
        Ownership(tmp_path, Job("job", ("a",)), "0").close()
        with pytest.raises(UsageError, match="If that host is lost, delete"):
            check_owner(tmp_path, next_job)
        Ownership(tmp_path, Job("job", ("a",)), "1").close()
        check_owner(tmp_path, next_job)
        lost.communicate(b"\n")
