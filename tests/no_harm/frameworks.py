"""Scripts for Accelerate, Lightning and Transformers. They use no ProcGuard if ``directory`` is None."""

from __future__ import annotations

import tempfile

import accelerate
import lightning
import torch
import transformers
from torch.utils.data import DataLoader

from procguard.adapters.accelerate import Accelerator
from procguard.adapters.lightning import ProcGuardStrategy
from procguard.adapters.transformers import ProcGuardTrainer
from tests.no_harm.habits import BATCH, EPOCHS, SAMPLES


def with_accelerate(habit, directory):
    accelerator = (
        Accelerator(cpu=True, checkpoint_dir=directory) if directory else accelerate.Accelerator(cpu=True)
    )
    model, optimizer, loader = accelerator.prepare(habit.network, habit.optimizer(), DataLoader(habit, BATCH))
    for _ in range(EPOCHS):
        for batch in loader:
            accelerator.backward(habit.loss(model, **batch))
            habit.after_backward()
            accelerator.clip_grad_norm_(model.parameters(), habit.max_norm)
            habit.before_update()
            optimizer.step()
            optimizer.zero_grad()
    accelerator.end_training()


def with_lightning(habit, directory, callbacks=()):
    class Module(lightning.LightningModule):
        def training_step(self, batch, batch_idx):
            return habit.loss(self.network, **batch)

        def on_after_backward(self):
            habit.after_backward()

        def on_before_optimizer_step(self, optimizer):
            habit.before_update()

        def configure_optimizers(self):
            return habit.optimizer()

    module = Module()
    module.network = habit.network
    lightning.Trainer(
        strategy=ProcGuardStrategy(checkpoint_dir=directory) if directory else "auto",
        accelerator="cpu",
        max_epochs=EPOCHS,
        gradient_clip_val=habit.max_norm,
        barebones=True,
        callbacks=list(callbacks),
    ).fit(module, DataLoader(habit, BATCH))


def with_transformers(habit, directory):
    class Model(torch.nn.Module):
        def forward(self, inputs, targets):
            return {"loss": habit.loss(self.network, inputs, targets)}

    class Callback(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, *args, **kwargs):
            habit.before_update()

    class Trainer(ProcGuardTrainer if directory else transformers.Trainer):
        def training_step(self, *args, **kwargs):
            loss = super().training_step(*args, **kwargs)
            habit.after_backward()
            return loss

    model = Model()
    model.network = habit.network
    with tempfile.TemporaryDirectory() as output:
        arguments = transformers.TrainingArguments(
            output,
            max_steps=EPOCHS * SAMPLES // BATCH,
            per_device_train_batch_size=BATCH,
            train_sampling_strategy="sequential",
            max_grad_norm=habit.max_norm,
            save_strategy="no",
            use_cpu=True,
            disable_tqdm=True,
            report_to=[],
        )
        options = {"checkpoint_dir": directory} if directory else {}
        optimizers = habit.optimizer(), None
        Trainer(
            model, arguments, train_dataset=habit, optimizers=optimizers, callbacks=[Callback], **options
        ).train()
