"""A Lightning training that logs its loss to a CSV file, TensorBoard, MLflow and wandb."""

from __future__ import annotations

import lightning
from lightning.pytorch import loggers
from one_world_job import BATCH, EPOCHS, Network, adamw, observe, seed_all
from shared import QUIET_LIGHTNING, Samples, begin_step, weights_of, write_result
from torch.utils.data import DataLoader

ROOT = "/proc/self/cwd"
"""A job identifies its log files by absolute path. This path stays valid when a test extracts the job."""


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = Network()
        self.losses = []

    def training_step(self, batch):
        begin_step(self.global_step + 1)
        loss = self.network(**batch)["loss"]
        self.log("loss", loss)
        self.losses.append(loss.item())
        return loss

    def configure_optimizers(self):
        return adamw(self)


observe()
seed_all(0)
module, loader = Module(), DataLoader(Samples(), BATCH, shuffle=True)
trackers = [
    loggers.CSVLogger(f"{ROOT}/csv-logs", flush_logs_every_n_steps=1),
    loggers.TensorBoardLogger(f"{ROOT}/tensorboard-logs"),
    loggers.MLFlowLogger(tracking_uri=f"file://{ROOT}/mlruns"),
    loggers.WandbLogger(save_dir=ROOT, offline=True),
]
trainer = lightning.Trainer(max_epochs=EPOCHS, logger=trackers, log_every_n_steps=1, **QUIET_LIGHTNING)
trainer.fit(module, loader)
write_result(weights=weights_of(module), losses=module.losses)
