"""Training in this process, with a checkpoint directory on a file system or in a bucket."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

pytest.importorskip("torch")

from procguard.errors import UsageError
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.server.core import SnapshotServer
from procguard.snapshots.server.messages import SOCKET_ENV_VAR
from procguard.snapshots.storage.locations import locate
from tests.adapters.torch.checkpointing.runs import assert_equals_reference
from tests.adapters.torch.checkpointing.test_one_process import Crash, assert_same, crash_at, train
from tests.harness.waiting import until


def steps(place):
    return CheckpointDirectory(locate(place)).steps()


def test_keep_every_writes_milestones_and_keeps_them(place):
    def await_milestone(manager):
        if (step := manager.current_step() - 1) in (3, 6):
            until(lambda: step in steps(place) and not manager._checkpoints.snapshots._voter.is_writing())

    train(place, 7, keep_every=3, keep_checkpoints=1, after_step=await_milestone)
    train(place, 8, keep_checkpoints=1)
    assert steps(place) == [8, 6, 3]


def test_the_final_checkpoint_is_written_although_a_later_step_was_copied_in(tmp_path, caplog):
    def copy_in(manager):
        if manager.current_step() == 1:
            (tmp_path / "other" / "step-000000009.dcp").rename(tmp_path / "run" / "step-000000009.dcp")

    train(tmp_path / "other", 9)
    train(tmp_path / "run", 4, after_step=copy_in, keep_checkpoints=1)
    assert_equals_reference(tmp_path / "run" / "step-000000004.dcp", 4)
    assert "A restart resumes from it" in caplog.text


def test_weights_that_became_nan_do_not_displace_the_last_finite_checkpoint(tmp_path):
    import torch

    from procguard.adapters.torch import Checkpointer

    for value in (1.0, float("nan"), float("nan")):
        model = torch.nn.Linear(2, 2, dtype=torch.bfloat16)
        saver = Checkpointer(tmp_path, model, torch.optim.SGD(model.parameters()), keep_checkpoints=1)
        model.weight.data[1, 0] = value
        saver.end_step()
        saver.close()
    assert steps(tmp_path) == [3, 1]


@pytest.mark.integration
def test_a_job_resumes_exactly_from_a_bucket_and_stock_dcp_reads_a_download(url, server, tmp_path):
    train(url, 3)
    model, first = train(url, 6)
    assert first == 3
    assert_same(model, train(None, 6)[0])
    prefix = locate(url).prefix
    commit = json.loads(bytes(server.client().get(f"{prefix}/step-000000006.json").bytes()))
    assert_equals_reference(server.download(f"{prefix}/{commit['directory']}", tmp_path / "copy"), 6)


@pytest.mark.integration
def test_the_launcher_writes_the_last_snapshot_of_a_crashed_trainer_to_a_bucket(url, monkeypatch):
    with closing(SnapshotServer()) as launcher, monkeypatch.context() as patch:
        patch.setenv(SOCKET_ENV_VAR, launcher.environment[SOCKET_ENV_VAR])
        with pytest.raises(Crash):
            train(url, 9, after_step=crash_at(5), snapshot_every=1)
        assert steps(url) == []
    assert train(url, 5)[1] == 4


@pytest.mark.integration
def test_training_continues_during_an_outage_and_saves_afterward(url, server):
    def outage(manager):
        if manager.current_step() == 2:
            server.kill()
        elif manager.current_step() == 9:
            server.start()

    train(url, 10, after_step=outage, checkpoint_every=1)
    model, first = train(url, 11)
    assert first == 10
    assert_same(model, train(None, 11)[0])


@pytest.mark.integration
def test_wrong_credentials_or_a_missing_bucket_are_an_error_before_the_first_step(url, monkeypatch):
    with pytest.raises(UsageError, match=r"s3://absent/run.*NoSuchBucket"):
        train("s3://absent/run", 1, after_step=crash_at(1))
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with pytest.raises(UsageError, match="SignatureDoesNotMatch"):
        train(url, 1, after_step=crash_at(1))


@pytest.mark.integration
def test_procguard_status_finds_a_job_through_its_bucket(url, tmp_path):
    status = [
        str(Path(sys.executable).with_name("procguard")),
        "status",
        "--json",
        "--timeout=60",
        f"--checkpoint-dir={url}",
    ]
    script = tmp_path / "script.py"
    script.write_text(
        "import os, subprocess, sys, time\n"
        f"assert os.environ['PROCGUARD_CHECKPOINT_DIR'] == {url!r}\n"
        f"while subprocess.run({status!r}).returncode: time.sleep(0.2)\n"
    )
    launch = [sys.executable, "-m", "procguard.agent", "--replicas=1", f"--checkpoint-dir={url}", str(script)]
    ran = subprocess.run(launch, cwd=tmp_path, capture_output=True, text=True, timeout=180, check=False)
    assert ran.returncode == 0 and '"jobs"' in ran.stdout, ran.stderr
    assert [each.name for each in tmp_path.iterdir()] == ["script.py"]
