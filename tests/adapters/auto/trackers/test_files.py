"""Lightning's log files after an interrupted write, beside another job's, and on another node."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from procguard.adapters.auto.mode import Training
from procguard.adapters.auto.trackers.scope import scope
from tests.harness.auto_prepare import auto_prepared

lightning = pytest.importorskip("lightning.pytorch")
accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
pytestmark = pytest.mark.integration


def log(checkpoint_dir, logger, steps):
    with (
        auto_prepared(checkpoint_dir),
        scope.following(Training({}, None, previous=0, follows_error=False, earlier_steps=0)),
    ):
        for step in range(steps):
            logger.log_metrics({"loss": 10 + step}, step)
        logger.finalize("success")
        return Path(logger.log_dir)


@pytest.mark.parametrize("length", [0, 3, -4])
def test_a_csv_file_continues_after_an_interrupted_write(tmp_path, length):
    path = log(tmp_path / "run", lightning.loggers.CSVLogger(tmp_path), 2) / "metrics.csv"
    path.write_bytes(path.read_bytes()[:length])
    log(tmp_path / "run", lightning.loggers.CSVLogger(tmp_path), 3)
    assert path.read_text().split() == ["loss,step", "10,0", "11,1", "12,2"]


def test_a_snapshot_flushes_the_rows_that_a_script_has_logged_itself(tmp_path):
    with auto_prepared(tmp_path / "run"):
        (logger := lightning.loggers.CSVLogger(tmp_path)).log_metrics({"loss": 1}, 0)
        scope.runs().save()
    assert Path(logger.log_dir, "metrics.csv").read_text().split() == ["loss,step", "1,0"]


def test_another_node_continues_an_event_file_whose_last_write_was_interrupted(tmp_path, monkeypatch):
    (path,) = log(tmp_path / "run", lightning.loggers.TensorBoardLogger(tmp_path), 3).glob("*tfevents*")
    path.write_bytes(path.read_bytes()[:-6])
    monkeypatch.setattr(socket, "gethostname", lambda: "spare")
    log(tmp_path / "run", lightning.loggers.TensorBoardLogger(tmp_path), 4)
    events = accumulator.EventAccumulator(str(path.parent)).Reload()
    assert sorted(each.step for each in events.Scalars("loss")) == [0, 1, 2, 3]


def test_a_version_that_another_job_has_taken_is_not_used(tmp_path):
    with auto_prepared(tmp_path / "run"):
        assert lightning.loggers.CSVLogger(tmp_path).version == 0
    names = [
        log(tmp_path / job, lightning.loggers.CSVLogger(tmp_path), 1).name for job in ("other", "run") * 2
    ]
    assert names == ["version_0", "version_1"] * 2


@pytest.mark.filterwarnings("ignore:The `srun` command", "ignore:GPU available")
def test_the_default_logger_keeps_its_version_in_a_new_slurm_job(tmp_path, monkeypatch):
    for job_id in ("17", "18"):
        monkeypatch.setenv("SLURM_JOB_ID", job_id)
        with auto_prepared(tmp_path / "run"):
            assert lightning.Trainer(accelerator="cpu", default_root_dir=tmp_path).logger.version == 17
