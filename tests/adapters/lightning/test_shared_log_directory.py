"""Several replicas can use one Lightning log directory without destroying each other's files.

A replica is one data-parallel copy of the model. ``share_log_directory`` patches the loggers and callbacks of
a replica's ``Trainer`` to allow this.
"""

from __future__ import annotations

import csv
import importlib.util
import os
import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

if importlib.util.find_spec("lightning") is None:  # importing it takes seconds
    pytest.skip("Lightning is not installed: pip install '.[lightning]'", allow_module_level=True)

import lightning
from lightning.pytorch.cli import SaveConfigCallback
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from lightning.pytorch.utilities.rank_zero import rank_zero_only

from procguard.adapters.lightning.internals import share_log_directory
from procguard.adapters.lightning.log_directories import LogDirectories

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]  # raised by Lightning and torch


@pytest.fixture(autouse=True)
def act_as_rank_zero(monkeypatch: pytest.MonkeyPatch) -> None:
    """Act as rank 0, as each replica does until it first joins the other replicas."""
    monkeypatch.setattr(rank_zero_only, "rank", 0)


def shared(logger: Any) -> Any:
    """Return ``logger`` after applying ``share_log_directory`` to it."""
    share_log_directory(SimpleNamespace(loggers=[logger], callbacks=[]))
    return logger


def test_csv_loggers_of_two_replicas_take_turns_appending_to_one_metrics_file(tmp_path: Path) -> None:
    def log(logger: Any, step: int, **metrics: float) -> None:
        logger.log_metrics(metrics, step)
        logger.save()

    first = shared(CSVLogger(tmp_path, version="run"))
    log(first, 1, loss=2.0)
    second = shared(CSVLogger(tmp_path, version="run"))
    log(second, 2, val_loss=1.0)
    log(first, 3, loss=0.5)
    with Path(first.log_dir, "metrics.csv").open(newline="") as file:
        rows = [(row["step"], row["loss"], row["val_loss"]) for row in csv.DictReader(file)]
    assert rows == [("1", "2.0", ""), ("2", "", "1.0"), ("3", "0.5", "")]


def test_share_log_directory_keeps_hyperparameters_that_a_csv_logger_has_already_logged(
    tmp_path: Path,
) -> None:
    logger = CSVLogger(tmp_path, version="run")
    logger.log_hyperparams({"layers": 3})
    assert shared(logger).experiment.hparams == {"layers": 3}


def test_a_second_replica_can_save_the_lightning_cli_config_although_the_file_already_exists(
    tmp_path: Path,
) -> None:
    class Parser:
        def save(self, config: str, path: str, **options: Any) -> None:
            Path(path).write_text(config)

    for _ in range(2):
        saving = SaveConfigCallback(Parser(), "layers: 3")
        training = lightning.Trainer(
            accelerator="cpu", default_root_dir=tmp_path, logger=False, callbacks=[saving]
        )
        share_log_directory(training)
        saving.setup(training, None, "fit")
    assert (tmp_path / "config.yaml").read_text() == "layers: 3"


def test_a_restarted_replica_keeps_an_earlier_tensorboard_file_with_its_own_host_name_and_pid(tmp_path):
    """A restarted replica deletes only the event files that it has just created, not the earlier one."""
    pytest.importorskip("tensorboard")
    earlier = (
        tmp_path / "version_0" / f"events.out.tfevents.1700000000.{socket.gethostname()}.{os.getpid()}.0"
    )
    earlier.parent.mkdir()
    earlier.touch()
    logger = TensorBoardLogger(tmp_path, name="")
    directories = LogDirectories([logger])
    for _ in range(2):  # a restarted replica may restore its logger state more than once
        logger.log_hyperparams({})
        directories.load_state_dict([0])
    assert list(tmp_path.glob("*/events.*")) == [earlier]
