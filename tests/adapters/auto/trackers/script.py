"""Logs a training to every tracker. The arguments name the framework and the features.

The script does not import ProcGuard unless ``OBSERVE`` names a directory.
"""

from __future__ import annotations

import os
import random
import signal
import sys
from importlib import import_module
from pathlib import Path

import mlflow
import torch
import wandb
from torch.utils.data import DataLoader

from tests.adapters.torch.one_world.common import Augmented, Network, inject, rank, write_result
from tests.harness.waiting import until

FRAMEWORK, *FEATURES = sys.argv[1:]
del sys.argv[1:]
EPOCHS, STEPS_PER_EPOCH, CHECKPOINT_EVERY = int(os.environ.get("EPOCHS", "4")), 3, 5
SAMPLES = STEPS_PER_EPOCH * 2 * int(os.environ["WORLD_SIZE"])
LOGS_ITSELF = "own" in FEATURES and rank() == 0

# For one experiment ID in ten, MLflow draws from Python's generator, so that two plain runs would differ.
file_store = import_module("mlflow.store.tracking.file_store")
file_store._generate_unique_integer_id = lambda: random.SystemRandom().randrange(10**17, 10**18)

if directory := os.environ.get("OBSERVE"):
    from procguard.adapters.auto import auto_prepare

    auto_prepare(checkpoint_dir=directory, checkpoint_every=CHECKPOINT_EVERY)

if LOGS_ITSELF:
    random.seed(0)
    wandb.init(project="own", id="chosen" if "id" in FEATURES else None)
    mlflow.start_run()
    mlflow.log_param("process", os.getpid())
    writer = import_module("torch.utils.tensorboard").SummaryWriter()
    Path("split").write_text(str(random.random()))


def log_without_step(name, value):
    if LOGS_ITSELF:
        wandb.log({name: torch.tensor(value)})
        mlflow.log_metric(name, value)
        writer.add_scalar(name, value)


def in_step(step):
    if directory and step == CHECKPOINT_EVERY + 1:  # so that each fault repeats known steps
        until(lambda: list(Path(directory).glob("step-*")), "the first checkpoint")
    log_without_step("own_step", step)
    inject(step)
    if rank() == 0 and str(step) == os.environ.get("KILL_RANK_0_AT") and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if rank() == 0 and str(step) == os.environ.get("PREEMPT_AT"):
        wait_for_sigterm()


def wait_for_sigterm():
    received = []
    handler = signal.signal(signal.SIGTERM, lambda *_: received.append(True))
    Path("preempt").touch()
    until(lambda: received, "SIGTERM")
    signal.signal(signal.SIGTERM, handler)
    signal.raise_signal(signal.SIGTERM)


def with_lightning(lightning):
    class Module(lightning.LightningModule):
        def __init__(self, rate: float = 0.01):
            super().__init__()
            self.save_hyperparameters()
            self.network = Network()

        def on_train_epoch_start(self):
            log_without_step("own_epoch", self.current_epoch)

        def training_step(self, batch):
            in_step(self.global_step + 1)
            self.log("loss", loss := self.network(**batch)["loss"])
            return loss

        def validation_step(self, batch):
            self.log("validation batch", 1.0, on_step=True, on_epoch=False, batch_size=2)
            self.log("validation", self.network(**batch)["loss"], batch_size=2)

        def train_dataloader(self):
            return DataLoader(self.samples, batch_size=2)

        def val_dataloader(self):
            return DataLoader([{"x": torch.ones(4), "labels": 1.0}] * SAMPLES, batch_size=2)

        def setup(self, stage):
            self.samples = Augmented(SAMPLES)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), self.hparams.rate)

    loggers = [
        ("WandbLogger", {}),
        ("CSVLogger", {"save_dir": "logs"}),
        ("CSVLogger", {"save_dir": "named", "version": "a"}),
        ("TensorBoardLogger", {"save_dir": "logs"}),
        ("MLFlowLogger", {"tracking_uri": os.environ["MLFLOW_TRACKING_URI"]}),
    ]
    callbacks = lightning.callbacks
    defaults = {
        "accelerator": "cpu",
        "devices": int(os.environ["WORLD_SIZE"]),
        "max_epochs": EPOCHS,
        "log_every_n_steps": 1,
        "enable_progress_bar": False,
        "logger": [
            {"class_path": f"{FRAMEWORK}.loggers.{name}", "init_args": each} for name, each in loggers
        ],
        "callbacks": [
            callbacks.LearningRateMonitor("epoch"),
            callbacks.ModelCheckpoint(save_top_k=-1, save_last=True),
        ],
    }
    cli = import_module(f"{FRAMEWORK}.cli").LightningCLI(
        Module, trainer_defaults=defaults, seed_everything_default=0, args=["fit"]
    )
    return cli.model


def with_transformers(transformers):
    class Callback(transformers.TrainerCallback):
        def on_epoch_begin(self, args, state, control, **_):
            log_without_step("own_epoch", state.epoch)

        def on_step_begin(self, args, state, control, **_):
            in_step(state.global_step + 1)

    transformers.set_seed(0)
    arguments = transformers.TrainingArguments(
        "output",
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=2,
        logging_steps=1,
        eval_strategy="epoch",
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
        report_to=["tensorboard", "wandb", "mlflow"],
    )
    data = {"train_dataset": Augmented(SAMPLES), "eval_dataset": [{"x": torch.ones(4), "labels": 1.0}] * 6}
    trainer = transformers.Trainer(Network(), arguments, callbacks=[Callback], **data)
    trainer.train()
    return trainer.model


log_without_step("score", -1)
model = (with_transformers if FRAMEWORK == "transformers" else with_lightning)(import_module(FRAMEWORK))
log_without_step("score", EPOCHS)
inject("end")
if LOGS_ITSELF:
    writer.close()
write_result(model)
