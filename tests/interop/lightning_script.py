"""Trains a LightningModule or, with ``load``, compares its export with Lightning's own checkpoint."""

from __future__ import annotations

import os
import sys
from argparse import Namespace

import lightning
import torch

from tests.adapters.torch.one_world import common

features = common.begin()
INPUTS = torch.randn(24, 4)


class Plain(lightning.LightningModule):
    def __init__(self, sizes, scale, weights=None, backbone=None):
        super().__init__()
        self.save_hyperparameters()
        self.build()

    def build(self):
        self.first = torch.nn.Linear(*self.hparams.sizes)
        self.second = torch.nn.Linear(*self.hparams.sizes)
        self.second.weight = self.first.weight
        self.norm = torch.nn.BatchNorm1d(4)
        if "compiled" in features:
            self.unused = torch.compile(torch.nn.Linear(2, 2).requires_grad_(False), backend="eager")

    def forward(self, batch):
        return self.second(self.norm(self.first(batch))) * self.hparams.scale

    def training_step(self, batch):
        self.hparams.scale *= 0.9
        return (self(batch) - 1).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.1)


class WithHooks(Plain):
    def __init__(self, options):
        super(Plain, self).__init__()
        self.save_hyperparameters(options)
        self.build()

    def on_save_checkpoint(self, checkpoint):
        checkpoint["own"] = {"sum": self.first.bias.detach() + 1, "list": [*range(500)], "by_rate": {0.5: 1}}

    def on_load_checkpoint(self, checkpoint):
        self.own = checkpoint["own"]


kind = WithHooks if "hooks" in features else Plain
if "load" in features:
    sys.modules.update({name: None for name in ["procguard", *sys.modules] if name.startswith("procguard")})
    exported = kind.load_from_checkpoint("exported").eval()
    own = kind.load_from_checkpoint("own.ckpt", weights_only=False).eval()
    assert torch.equal(exported(INPUTS), own(INPUTS))
    torch.testing.assert_close(exported.hparams.get("weights", 0), own.hparams.get("weights", 0))
    torch.testing.assert_close(getattr(exported, "own", 0), getattr(own, "own", 0))
else:
    backbone = torch.nn.Linear(400, 400) if "backbone" in features else None
    module = (
        WithHooks(Namespace(sizes=(4, 4), scale=2.0))
        if "hooks" in features
        else Plain((4, 4), 2.0, torch.rand(3), backbone)
    )
    pruning = lightning.pytorch.callbacks.ModelPruning(
        "l1_unstructured", [(module.norm, "weight")], amount=0.3
    )
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        max_epochs=2,
        logger=False,
        callbacks=[pruning] if "pruned" in features else [],
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(module, torch.utils.data.DataLoader(INPUTS, 4))
    trainer.save_checkpoint("own.ckpt")
