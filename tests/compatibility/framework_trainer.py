"""Trains a one-weight model with Lightning and Transformers up to a given step, resuming from any checkpoint.

Runs with any release since 25e89d7. Writes the samples used in each step and the final weight to a JSON file.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import lightning
import torch
import transformers
from torch.utils.data import DataLoader

from procguard.adapters.lightning import ProcGuardStrategy
from procguard.adapters.transformers import ProcGuardTrainer

SAMPLES, BATCH = 14, 2


class Line(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight, self.steps = torch.nn.Parameter(torch.zeros(1)), []

    def forward(self, x):
        self.steps.append(x.tolist())
        return {"loss": (self.weight - x).square().mean()}

    def training_step(self, batch, batch_idx):
        return self(batch)

    def configure_optimizers(self):
        sgd = torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.5)
        return [sgd], [{"scheduler": torch.optim.lr_scheduler.ExponentialLR(sgd, 0.9), "interval": "step"}]


def with_lightning(line, steps, resumes):
    saving = lightning.pytorch.callbacks.ModelCheckpoint("lightning", save_last=True, every_n_train_steps=1)
    trainer = lightning.Trainer(
        strategy=ProcGuardStrategy(), accelerator="cpu", max_steps=steps, callbacks=[saving], logger=False
    )
    loader = DataLoader(range(SAMPLES), BATCH, shuffle=True)
    trainer.fit(line, loader, ckpt_path="lightning/last.ckpt" if resumes else None)


def with_transformers(line, steps, resumes):
    options = {"per_device_train_batch_size": BATCH, "max_grad_norm": 0, "use_cpu": True, "report_to": []}
    arguments = transformers.TrainingArguments("transformers", max_steps=steps, **options)
    (sgd,), (config,) = line.configure_optimizers()
    rows = [{"x": x} for x in range(SAMPLES)]
    ProcGuardTrainer(line, arguments, train_dataset=rows, optimizers=(sgd, config["scheduler"])).train(
        resumes
    )


def main(steps):
    for train in (with_lightning, with_transformers):
        name, line = train.__name__.removeprefix("with_"), Line()
        os.environ["PROCGUARD_JOB_ID"] = f"{name}-{steps}"
        train(line, steps, Path(name).exists())
        Path(f"{name}-{steps}.json").write_text(json.dumps([line.steps, line.weight.item()]))


if __name__ == "__main__":
    main(int(sys.argv[1]))
