"""An ordinary Lightning script."""

# ruff: noqa: E402

from __future__ import annotations

import gc

gc.disable()  # collections would take a large share of the time of the imports

import os

import lightning
import torch
from lightning.pytorch.plugins import MixedPrecision
from torch.utils.data import DataLoader

from tests.adapters.torch.one_world.scenarios import common
from tests.harness.devices import DEVICE, select_device

torch.multiprocessing.set_start_method("fork", force=True)  # any other method would run this script again


def read_status():
    return trainer.strategy.manager.checkpoint_status()


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = common.Network()

    def on_train_epoch_start(self):
        self.network.begin_epoch()

    def training_step(self, batch, index):
        if index % common.ACCUMULATION == 0:
            fault.step_begins(self.global_step, read_status)
        return self.network(**batch)["loss"]

    def validation_step(self, batch):
        self.log("score", self.network(**batch)["loss"], sync_dist=True, batch_size=4)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.01)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)]


select_device()
common.seed()
model, scaler, fault = Model(), common.loss_scaler(), common.Fault()
trainer = lightning.Trainer(
    accelerator=DEVICE,
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
    plugins=[MixedPrecision("16-mixed", DEVICE, scaler)],
    max_epochs=common.EPOCHS,
    accumulate_grad_batches=common.ACCUMULATION,
    val_check_interval=5 * common.ACCUMULATION,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
)
loader = DataLoader(common.Augmented(), common.BATCH, shuffle=True, num_workers=2)
trainer.fit(model, loader, DataLoader(common.Augmented(12), 4))
common.write_result(model, scale=scaler.get_scale(), score=trainer.callback_metrics["score"].item())
