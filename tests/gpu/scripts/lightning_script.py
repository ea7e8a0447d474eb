"""An unchanged Lightning script."""

# ruff: noqa: E402

from __future__ import annotations

from tests.gpu.scripts.this_worker import PLAN, record_start

record_start()

import lightning
import torch
from torch.utils.data import DataLoader

from tests.gpu.plan import STEPS
from tests.gpu.scripts import instruments, networks
from tests.harness.devices import DEVICE, ON_GPU

BATCH = 16
SAMPLES = 400


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = networks.planned()

    def training_step(self, inputs, index):
        instruments.before_step(self.global_step + 1)
        loss = networks.loss_of(self.network, inputs)
        self.log("loss", loss, on_epoch=True)
        return loss

    def validation_step(self, inputs, index):
        self.log("error", networks.loss_of(self.network, inputs))

    def on_train_batch_end(self, *_):
        instruments.after_step(self.global_step, self, self.trainer.optimizers[0])

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-3)


instruments.set_up()
lightning.seed_everything(0)
data = networks.samples(SAMPLES)
module = Module()
trainer = lightning.Trainer(
    max_steps=STEPS,
    accelerator=DEVICE,
    devices=1,
    precision="16-mixed" if PLAN.has("fp16") else "bf16-mixed",
    deterministic=not PLAN.has("noisy"),
    gradient_clip_val=1.0,
    enable_progress_bar=False,
)
loader = DataLoader(data, BATCH, shuffle=True, num_workers=2, pin_memory=ON_GPU)
instruments.before_loading()
trainer.fit(module, loader, DataLoader(data[: 2 * BATCH], BATCH))
instruments.finish(module.state_dict().values())
