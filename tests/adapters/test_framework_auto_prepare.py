"""Scripts that do not import ProcGuard survive a killed replica under ``procguard-run --auto-prepare``."""

from __future__ import annotations

import os
import runpy
import sys
from importlib.util import find_spec
from unittest import mock

import pytest

from tests.docs.test_scripts_survive_a_kill import assert_survives, launched
from tests.harness.job import TORCHRUN, Job
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]  # raised by the frameworks

COMMON = """
import os, signal, sys, time
from pathlib import Path
if {"transformers.trainer", "lightning.pytorch.trainer.trainer"} & sys.modules.keys():
    Path("preloaded").touch()
import torch

BATCH, SAMPLES = int(os.environ["BATCH"]), int(os.environ["SAMPLES"])
torch.manual_seed(0)
FEATURES = torch.randn(SAMPLES, 4)

def is_standby_ready(events):  # it imports again when the workers have loaded further packages
    return events.rfind("standby ready") > events.rfind("standby importing")

def loss_of(layer, x, step):
    if (os.environ.get("REPLICA_GROUP_ID"), os.environ.get("RANK"), step) == ("1", "0", 4):
        if not Path("killed").exists():
            for events in Path().glob("logs/*replica1*/events.jsonl"):
                time.sleep(5)  # the launcher sees this worker's last imports after two polls, a second apart
                while not is_standby_ready(events.read_text()):
                    time.sleep(0.2)
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
    return (layer(x) - x.sin().sum(1, keepdim=True)).square().mean()

def save(layer):
    name = f"weights-{os.environ.get('REPLICA_GROUP_ID', 'plain')}-{os.environ.get('RANK', 0)}"
    torch.save(layer.state_dict(), name)
"""
SCRIPTS = {
    "transformers": """
from transformers import Trainer, TrainingArguments

class Mine(Trainer):
    def compute_loss(self, model, inputs, **kwargs):
        return loss_of(model, inputs["input"], self.state.global_step)

arguments = TrainingArguments(
    "output", num_train_epochs=3, per_device_train_batch_size=BATCH, gradient_accumulation_steps=2,
    learning_rate=0.05, use_cpu=True, report_to=[], save_strategy="no", disable_tqdm=True,
)
trainer = Mine(torch.nn.Linear(4, 1), arguments, train_dataset=[{"input": x} for x in FEATURES])
trainer.train()
save(trainer.model)
""",
    "lightning": """
from lightning.pytorch import LightningModule
from lightning.pytorch.cli import LightningCLI
from torch.utils.data import DataLoader, DistributedSampler

class Model(LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch, batch_idx):
        return loss_of(self.layer, batch, self.global_step)

    def train_dataloader(self):
        if "RANK" in os.environ:
            return DataLoader(FEATURES, BATCH, shuffle=True)
        return DataLoader(FEATURES, BATCH, sampler=DistributedSampler(FEATURES, 1, 0, seed=7))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)

options = ["max_epochs=3", "accumulate_grad_batches=2", "accelerator=cpu", "enable_progress_bar=false"]
options += [f"devices={os.environ['RANKS']}", "strategy=ddp"] if "RANK" in os.environ else []
cli = LightningCLI(Model, args=["fit", "--seed_everything=7", *(f"--trainer.{each}" for each in options)])
save(cli.model.layer)
""",
}


@pytest.fixture(params=SCRIPTS)
def script(request, tmp_path):
    for package in (request.param, *["jsonargparse"] * (request.param == "lightning")):
        if find_spec(package) is None:
            pytest.skip(f"{package} is not installed: pip install {package}")
    (path := tmp_path / "train.py").write_text(COMMON + SCRIPTS[request.param])
    return path


def run_job(directory, *command, ranks=1):
    """Run two replicas, compare their weights with the plain run's, and return the output."""
    import torch

    with launched(directory, "--auto-prepare", *command, ranks=ranks) as launcher:
        log = launcher.finish()
    assert (directory / "killed").exists(), log
    assert "nothing to prepare" not in log and "independent" not in log
    for replica in (0, 1):
        weights, expected = (torch.load(directory / f"weights-{each}-0") for each in (replica, "plain"))
        torch.testing.assert_close(weights, expected, atol=1e-5, rtol=0)
    return log


@pytest.mark.release
def test_two_replicas_match_one_plain_process_with_twice_the_batch(script, tmp_path, monkeypatch):
    for name, value in {"SAMPLES": "32", "BATCH": "2", "RANKS": "2"}.items():
        monkeypatch.setenv(name, value)
    with mock.patch.dict(os.environ, BATCH="4"), monkeypatch.context() as patch:
        patch.setattr(sys, "argv", [script.name])
        patch.chdir(tmp_path)
        runpy.run_path(str(script))
    log = run_job(tmp_path, script)
    assert log.count("ProcGuard auto-prepare") == 2  # at the start, and after the kill


@pytest.mark.release
@pytest.mark.parametrize("ranks", [1, 2])
def test_replicas_match_torchrun_with_a_warm_restart_of_a_module(script, tmp_path, monkeypatch, ranks):
    """The epochs end with a short batch, in the middle of an accumulation."""
    for name, value in {"SAMPLES": 35, "BATCH": 2, "RANKS": 2 * ranks, "OMP_NUM_THREADS": 1}.items():
        monkeypatch.setenv(name, str(value))
    with Job(tmp_path) as job:
        options = f"--master-port={reserve_ports()}", f"--nproc-per-node={2 * ranks}"
        job.launch(script, *options, launcher=TORCHRUN).finish()
    log = run_job(tmp_path, "--warm-restart", "--log-dir=logs", "-m", "train", ranks=ranks)
    (events,) = tmp_path.glob("logs/*replica1*/events.jsonl")
    assert "warm start" in events.read_text()
    if ranks == 1:  # a framework that reads RANK at import is not preloaded for several ranks
        assert (tmp_path / "preloaded").exists(), log


@pytest.mark.release
def test_the_trl_example_survives_a_kill_and_saves_its_adapter(tmp_path):
    pytest.importorskip("trl")
    example = REPOSITORY / "examples" / "finetune_with_trl.py"
    assert_survives(tmp_path, example, "--steps=8", options=["--auto-prepare", "--checkpoint-dir=run1"])
    assert (tmp_path / "adapter" / "adapter_model.safetensors").exists()
