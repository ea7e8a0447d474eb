"""The table's scripts for Accelerate, Lightning and Transformers."""

from __future__ import annotations

import os
import tempfile
from functools import partial
from types import SimpleNamespace

import lightning
import torch
import transformers

from procguard.adapters.accelerate import Accelerator
from procguard.adapters.lightning import ProcGuardStrategy
from procguard.adapters.transformers import ProcGuardTrainer
from tests.adapters.table import task
from tests.adapters.table.cells import Promise, Script
from tests.adapters.table.loops import LOOPS, script
from tests.adapters.table.runs import run_forked
from tests.adapters.table.task import EPOCHS, STEP_SIZE, STEPS, Recipe
from tests.harness.forkserver import serve


def arguments(run):
    """Return the run's options as ``Accelerator`` and ``ProcGuardTrainer`` take them."""
    manager = dict(run.options)
    own = {name: manager.pop(name) for name in ("checkpoint_dir", "min_replica_size") if name in manager}
    return own | {"manager": manager, "replicas": run.replicas}


class Usual:
    decay, parts, options = "step", 1, {"step_scheduler_with_optimizer": False}

    def __init__(self, run):
        self.accelerator, optimizer = Accelerator(cpu=True, **self.options, **arguments(run)), run.optimizer()
        run.find_manager = lambda: self.accelerator.manager
        self.model, self.optimizer, self.loader, self.scheduler = self.accelerator.prepare(
            run.model, optimizer, task.data(run.batch_size // self.parts), task.decay(optimizer)
        )
        self.manager = self.accelerator.manager

    def train(self, batch, epoch):
        with self.accelerator.accumulate(self.model):
            self.accelerator.backward(self.model(batch, epoch))
            self.optimizer.step()
            if self.decay == "step" and self.accelerator.sync_gradients:
                self.scheduler.step()
            self.optimizer.zero_grad()
        return self.accelerator.sync_gradients

    def end_epoch(self):
        if self.decay == "epoch":
            self.scheduler.step()

    def register(self, values):
        self.accelerator.register_for_checkpointing(
            SimpleNamespace(state_dict=values.copy, load_state_dict=values.update)
        )

    def finish(self):
        self.accelerator.end_training()


class EpochScheduler(Usual):
    decay = "epoch"


class ManualDecay(EpochScheduler):
    def end_epoch(self):
        self.optimizer.param_groups[0]["lr"] *= 0.9


class UnevenAccumulation(Usual):
    options = Usual.options | {"gradient_accumulation_steps": 2}


class Accumulation(Usual):
    parts, options = 2, Usual.options | {"gradient_accumulation_steps": 2}


class GlobalBatch(Usual):
    parts, options = 2, Usual.options | {"global_batch_size": STEP_SIZE}


def with_lightning(run, decay="step", parts=1, global_batch_size=None, **limits):
    class Module(lightning.LightningModule):
        def training_step(self, batch, batch_idx):
            return self.model(batch, self.current_epoch)

        def configure_optimizers(self):
            optimizer = run.optimizer()
            return [optimizer], [{"scheduler": task.decay(optimizer), "interval": decay}]

    module = Module()
    module.model = run.model
    strategy = ProcGuardStrategy(global_batch_size=global_batch_size, replicas=run.replicas, **run.options)
    run.find_manager = lambda: strategy.manager
    lightning.Trainer(
        strategy=strategy,
        accelerator="cpu",
        devices=int(os.environ.get("WORLD_SIZE", "1")),
        accumulate_grad_batches=1 if global_batch_size else parts,
        barebones=True,
        **limits,
    ).fit(module, task.data(run.batch_size // parts))


def with_transformers(run, parts=1, global_batch_size=None, **limits):
    class Model(torch.nn.Module):
        def forward(self, indices):
            return {"loss": self.model(indices)}

    model, optimizer = Model(), run.optimizer()
    model.model = run.model
    with tempfile.TemporaryDirectory() as directory:
        settings = transformers.TrainingArguments(
            directory,
            per_device_train_batch_size=run.batch_size // parts,
            gradient_accumulation_steps=1 if global_batch_size else parts,
            train_sampling_strategy="sequential",
            max_grad_norm=0,
            save_strategy="no",
            use_cpu=True,
            disable_tqdm=True,
            report_to=[],
            **limits,
        )
        trainer = ProcGuardTrainer(
            model,
            settings,
            train_dataset=[{"indices": index} for index in range(task.SAMPLES)],
            optimizers=(optimizer, task.decay(optimizer)),
            global_batch_size=global_batch_size,
            **arguments(run),
        )
        run.find_manager = lambda: trainer.manager
        trainer.train()


def trainer_scripts(front_end, train, recipe, **styles):
    for name, options in styles.items():
        own = recipe._replace(decay=options.get("decay", "step"))
        yield Script(f"{front_end}-{name}", partial(train, **options), Promise.EXPLICIT, own)


# Accelerate's loader has neither take() nor enumerate(), and taking a batch from it commits the script to
# train on that batch.
NOT_IN_ACCELERATE = {"steps_with_take", "epochs_with_enumerate", "epochs_with_peeks", "range_after_a_peek"}
# Without a loop variable, Accelerate's loader assumes that a loop counts from 0.
PROMISES = {"while_checks_epoch_last": Promise.AMBIGUOUS}
SCRIPTS = [
    *(
        script("accelerate", name, Usual, PROMISES.get(name))
        for name in LOOPS
        if name not in NOT_IN_ACCELERATE
    ),
    *(
        script("accelerate", name, body)
        for body in (EpochScheduler, Accumulation, GlobalBatch)
        for name in ("epochs", "range_from_zero")
    ),
    *trainer_scripts(
        "lightning",
        with_lightning,
        Recipe(),
        max_epochs={"max_epochs": EPOCHS},
        max_steps={"max_steps": STEPS},
        epoch_scheduler={"max_epochs": EPOCHS, "decay": "epoch"},
        accumulation={"max_epochs": EPOCHS, "parts": 2},
        global_batch={"max_epochs": EPOCHS, "parts": 2, "global_batch_size": STEP_SIZE},
    ),
    *trainer_scripts(
        "transformers",
        with_transformers,
        Recipe(weighs_epochs=False, shuffles=False),
        num_train_epochs={"num_train_epochs": EPOCHS},
        max_steps={"max_steps": STEPS},
        accumulation={"num_train_epochs": EPOCHS, "parts": 2},
        global_batch={"max_steps": STEPS, "parts": 2, "global_batch_size": STEP_SIZE},
    ),
]
RESUME_SCRIPTS = [
    script("accelerate", "epochs", ManualDecay),
    script("accelerate", "range_from_zero", ManualDecay, Promise.AMBIGUOUS),
    script("accelerate", "two_loops_over_epochs", ManualDecay),
    script("accelerate", "range_with_zip", Usual),
]

if __name__ == "__main__":
    serve(partial(run_forked, SCRIPTS))
