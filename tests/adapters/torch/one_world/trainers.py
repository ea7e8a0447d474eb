"""Small trainings of each framework in the test's own process, with one hook that runs in every step."""

from __future__ import annotations

import pytest
import torch
from torch.utils.data import DataLoader

STEPS, EVALUATION_BATCHES = 6, 3


class Network(torch.nn.Linear):
    def __init__(self, in_evaluation):
        torch.manual_seed(0)
        super().__init__(2, 1)
        self.in_evaluation = in_evaluation

    def forward(self, x, labels):
        if not self.training:
            self.in_evaluation()
        return {"loss": (super().forward(x) - labels).square().mean()}


def rows(count):
    return [{"x": torch.full((2,), index / 10), "labels": torch.ones(1)} for index in range(count)]


def with_lightning(directory, after_step=lambda manager, step: None, in_evaluation=lambda: None):
    lightning = pytest.importorskip("lightning")

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.network(**batch)["loss"]

        def validation_step(self, batch):
            self.network(**batch)

        def on_train_batch_end(self, *_):
            after_step(self.trainer.strategy.manager, self.global_step)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    module = Module()
    module.network = Network(in_evaluation)
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=1, barebones=True)
    trainer.fit(module, DataLoader(rows(STEPS)), DataLoader(rows(EVALUATION_BATCHES)))
    return trainer


def with_transformers(directory, after_step=lambda manager, step: None, in_evaluation=lambda: None):
    transformers = pytest.importorskip("transformers")

    class Callback(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            after_step(trainer.manager, state.global_step)

    arguments = transformers.TrainingArguments(
        directory / "output",
        num_train_epochs=1,
        per_device_train_batch_size=1,
        per_device_eval_batch_size=1,
        eval_strategy="epoch",
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
    )
    data = {"train_dataset": rows(STEPS), "eval_dataset": rows(EVALUATION_BATCHES)}
    trainer = transformers.Trainer(Network(in_evaluation), arguments, callbacks=[Callback], **data)
    trainer.train()
    return trainer


FRAMEWORKS = pytest.mark.parametrize("train", [with_lightning, with_transformers])
