"""Typical training scripts (recipes) for Lightning, Transformers and Accelerate.

Each recipe runs either with ProcGuard or as one plain process, depending on its argument.
"""

from __future__ import annotations

import os
import signal
import time
from datetime import timedelta
from pathlib import Path

import accelerate
import lightning
import torch
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import TensorBoardLogger
from torch.utils.data import DataLoader, TensorDataset

from procguard.adapters.accelerate import Accelerator
from procguard.adapters.lightning import ProcGuardStrategy, shared_timers
from procguard.adapters.transformers import ProcGuardTrainer
from tests.adapters.torch.programs import await_file

EPOCHS, SAMPLES, STEP_SIZE = 4, 32, 8
KILL_AT = 9
"""The step in which a replica is killed: the second step of the third epoch."""


def batch_size(use_procguard):
    """Return the batch size per rank. With ProcGuard, the ranks of two replicas share each step's samples."""
    if not use_procguard:
        return STEP_SIZE
    os.environ.update(LOCAL_RANK=os.environ["RANK"], LOCAL_WORLD_SIZE=os.environ["WORLD_SIZE"])
    return STEP_SIZE // 2 // int(os.environ["WORLD_SIZE"])


def kill_writer_once(step):
    """Kill rank 0 of replica 0, which writes the checkpoints, the first time it reaches ``KILL_AT``."""
    place = os.environ.get("REPLICA_GROUP_ID"), os.environ.get("RANK")
    if place == ("0", "0") and step == KILL_AT and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def regression():
    torch.manual_seed(0)
    inputs = torch.randn(SAMPLES, 4)
    return torch.nn.Linear(4, 1), TensorDataset(inputs, inputs.sum(1, keepdim=True) + torch.randn(SAMPLES, 1))


def flat(model):
    return torch.cat([each.detach().flatten() for each in model.parameters()]).tolist()


def pace(owner):
    """Pause replica 1 while it trains alone, until replica 0 has started and can catch up."""
    if os.environ.get("REPLICA_GROUP_ID") == "1" and owner.manager.num_participants() == 1:
        await_file("started again" if Path("killed").exists() else "started")
        time.sleep(1.0)


def options_of(use_procguard):
    """Return the ProcGuard options for a recipe.

    If the argument is ``"fixed"``, the global batch size is fixed, and the surviving replica trains alone
    after the kill. The restarted replica then runs a warm-up step before it joins the quorum.
    """
    if use_procguard and os.environ["REPLICA_GROUP_ID"] == "0":
        Path("started again" if Path("killed").exists() else "started").touch()
    return (
        {"global_batch_size": STEP_SIZE}
        if use_procguard == "fixed"
        else {"min_replica_size": 2, "replicas": 2}
    )


def lightning_recipe(use_procguard, callbacks=()):
    layer, data = regression()

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = layer

        def on_train_epoch_start(self):
            self.penalty = self.current_epoch / 2
            self.trainer.optimizers[0].param_groups[0]["momentum"] *= 0.5  # must not be applied twice

        def on_train_batch_start(self, batch, batch_idx):
            self.trainer.optimizers[0].param_groups[0]["weight_decay"] = self.global_step / 100

        def training_step(self, batch, batch_idx):
            pace(self.trainer.strategy)
            kill_writer_once(self.global_step)
            output = self.layer(batch[0])
            loss = (output - batch[1]).square().mean() + self.penalty * output.square().mean()
            self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
            self.log("penalty", self.penalty)
            return loss

        def configure_optimizers(self):
            self.total = self.trainer.estimated_stepping_batches
            sgd = torch.optim.SGD(self.parameters(), 0.1, momentum=0.9)
            decay = torch.optim.lr_scheduler.LinearLR(sgd, 1.0, 0.0, self.total)
            return [sgd], [{"scheduler": decay, "interval": "step"}]

    module, size = Module(), batch_size(use_procguard)
    best = ModelCheckpoint(filename="{epoch}-{loss:.3f}", monitor="loss")
    trainer = lightning.Trainer(
        strategy=ProcGuardStrategy(**options_of(use_procguard)) if use_procguard else "auto",
        accelerator="cpu",
        devices=STEP_SIZE // size // 2 or 1,
        max_epochs=EPOCHS,
        callbacks=[best, *callbacks],
        logger=TensorBoardLogger("logs"),
        log_every_n_steps=1,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(module, DataLoader(data, size))
    return {"weights": flat(module), "total": module.total, "best": best.best_model_path}


def timed_checkpoints_recipe(use_procguard):
    """An hour passes in every fourth step, but only on the clock of replica 1."""

    class Hourly(ModelCheckpoint):
        def on_before_backward(self, trainer, module, loss):
            module.log("step_loss", loss, sync_dist=True)
            if use_procguard and os.environ["REPLICA_GROUP_ID"] == "1":
                shared_timers.monotonic = lambda: time.monotonic() + 3600 * (trainer.global_step % 4 == 3)

    when = {"train_time_interval": timedelta(hours=1)} if use_procguard else {"every_n_train_steps": 4}
    timed = Hourly("timed", "{step}-{step_loss:.3f}", monitor="step_loss", save_top_k=2, **when)
    result = lightning_recipe(use_procguard, [timed])
    return result | {"kept": sorted(Path(each).name for each in timed.best_k_models)}


class ShortEpochs(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        control.should_epoch_stop = state.global_step in (2, 5, 11)


def short_epochs_recipe(use_procguard):
    return transformers_recipe(use_procguard, [ShortEpochs()])


class Warmup(transformers.TrainerCallback):
    """A callback that counts steps in its state dict, and changes hyperparameters per epoch and per step."""

    def __init__(self):
        self.steps = 0

    def on_epoch_begin(self, args, state, control, model, optimizer, **kwargs):
        model.penalty = int(state.epoch or 0) / 2
        optimizer.param_groups[0]["momentum"] *= 0.5

    def on_step_begin(self, args, state, control, optimizer, **kwargs):
        optimizer.param_groups[0]["weight_decay"] = state.global_step / 100

    def on_step_end(self, args, state, control, **kwargs):
        self.steps += 1

    def state_dict(self):
        return {"steps": self.steps}

    def load_state_dict(self, state):
        self.steps = state["steps"]


def transformers_recipe(use_procguard, callbacks=()):
    layer, data = regression()

    class Model(torch.nn.Module):
        main_input_name = "inputs"

        def __init__(self):
            super().__init__()
            self.layer = layer

        def num_parameters(self, **options):
            return 5

        def forward(self, inputs, labels):
            pace(trainer)
            kill_writer_once(trainer.state.global_step)
            output = self.layer(inputs)
            return {"loss": (output - labels).square().mean() + self.penalty * output.square().mean()}

    size = batch_size(use_procguard)
    arguments = transformers.TrainingArguments(
        "logs",
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=size,
        train_sampling_strategy="sequential",
        include_num_input_tokens_seen="all",
        logging_steps=1,
        save_strategy="no",
        report_to=["tensorboard"],
        use_cpu=True,
        disable_tqdm=True,
    )
    model, warmup = Model(), Warmup()
    kind, options = (ProcGuardTrainer, options_of(use_procguard)) if use_procguard else (None, {})
    trainer = (kind or transformers.Trainer)(
        model,
        arguments,
        train_dataset=[{"inputs": inputs, "labels": labels} for inputs, labels in data],
        optimizers=(torch.optim.SGD(model.parameters(), 0.1, momentum=0.9), None),
        callbacks=[warmup, *callbacks],
        **options,
    )
    loss = trainer.train().training_loss
    totals = [trainer.state.num_input_tokens_seen, trainer.state.total_flos, warmup.steps]
    return {"weights": flat(model), "totals": totals, "loss": loss}


def accelerate_recipe(use_procguard):
    (model, data), size = regression(), batch_size(use_procguard)
    accelerator = (
        Accelerator(cpu=True, replicas=2, min_replica_size=2) if use_procguard else accelerate.Accelerator()
    )
    sgd, loader = torch.optim.SGD(model.parameters(), 0.1), DataLoader(data, size)
    decay = torch.optim.lr_scheduler.LinearLR(sgd, 1.0, 0.0, EPOCHS * len(loader))
    model, optimizer, loader, scheduler = accelerator.prepare(model, sgd, loader, decay)
    steps, stopped_at = 0, None
    for epoch in loader.epochs(EPOCHS) if use_procguard else range(EPOCHS):
        losses = []
        for inputs, labels in loader:
            kill_writer_once(steps)
            losses.append((model(inputs) - labels).square().mean())
            accelerator.backward(losses[-1])
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            steps = accelerator.manager.current_step() if use_procguard else steps + 1
            if steps == 14 and os.environ.get("REPLICA_GROUP_ID", "1") == "1" and accelerator.is_last_process:
                accelerator.set_trigger()
            if accelerator.check_trigger():
                stopped_at = steps
                break
        assert losses, f"epoch {epoch} is empty"
        if stopped_at:
            break
    result = {"weights": flat(model), "stopped_at": stopped_at, "rate": scheduler.get_last_lr()[0]}
    if use_procguard:
        accelerator.state.destroy_process_group = lambda: None  # the caller still needs the process group
    accelerator.end_training()
    return result
