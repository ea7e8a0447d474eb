"""An ordinary Lightning script. Its arguments switch on features."""

from __future__ import annotations

import os
from importlib import import_module
from pathlib import Path

import torch
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.utils.data import DataLoader

from tests.adapters.torch.one_world import common

torch.multiprocessing.set_start_method("fork", force=True)  # any other method would run this script again

features = common.begin()
lightning = import_module("pytorch_lightning" if "old-package" in features else "lightning.pytorch")
workers = {"num_workers": 2, "persistent_workers": "persistent" in features} if "workers" in features else {}


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network, self.epoch_losses, self.epochs_begun = common.Network(), [], 0

    def configure_model(self):
        if "fsdp2" in features:
            fully_shard(self.network, mesh=self.device_mesh["data_parallel"])

    def loss(self, batch):
        common.inject(self.trainer.fit_loop.epoch_loop.total_batch_idx + 1)
        return sum(self.network(**each)["loss"] for each in (batch if isinstance(batch, list) else [batch]))

    def training_step(self, batch):
        loss = self.loss(batch)
        self.log("loss", loss, on_epoch=True, on_step=False, sync_dist=True, batch_size=2)
        return loss * self.all_gather(loss).mean().detach().clamp(max=1)

    def validation_step(self, batch):
        self.log("score", self.network(**batch)["loss"], sync_dist=True, batch_size=4)

    def on_train_epoch_start(self):
        self.epochs_begun += 1
        self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.9

    def on_train_epoch_end(self):
        self.epoch_losses.append(self.trainer.callback_metrics["loss"].item())
        if "edits" in features and self.current_epoch == 0:
            self.trainer.gradient_clip_val, self.trainer.accumulate_grad_batches = 0.01, 3
        if "replaces" in features and self.current_epoch == 0:
            self.network.middle[1] = torch.nn.Identity()
            self.trainer.optimizers = [torch.optim.AdamW(self.parameters(), 0.1)]

    def train_dataloader(self):
        if "stream" in features:
            return DataLoader(common.Stream(), 4, drop_last=True, **workers)
        if "sampler" in features:
            return DataLoader(common.Augmented(), batch_sampler=common.Reshuffled(), **workers)
        if "stateful" in features:
            from torchdata.stateful_dataloader import StatefulDataLoader

            return StatefulDataLoader(common.Augmented(), batch_size=2)
        length = common.SAMPLES + 4 * self.current_epoch
        loader = DataLoader(common.Augmented(length, "loaded"), 2, shuffle=True, **workers)
        return (
            [loader, DataLoader(common.Augmented(12), 2, shuffle=True)] if "combined" in features else loader
        )

    def val_dataloader(self):
        if "persistent" in features:
            return DataLoader(common.Augmented(32), 4, **workers)
        return DataLoader([{"x": row, "labels": row.sum()} for row in common.Augmented(8).rows], 4, **workers)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.trainer.model.parameters(), 0.01)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.5)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "loss"}}


class Gan(Model):
    """The critic accumulates its gradients over three batches."""

    def __init__(self):
        super().__init__()
        self.critic, self.automatic_optimization = torch.nn.Linear(1, 1), False

    def training_step(self, batch, batch_idx):
        generator, critic = self.optimizers()
        with self.toggled_optimizer(generator):
            self.manual_backward(loss := self.loss(batch) * self.critic(torch.randn(1)).square().sum())
            generator.step()
            generator.zero_grad()
        with self.toggled_optimizer(critic):
            self.manual_backward((self.critic(loss.detach()[None]) - 1).square().sum())
            if batch_idx % 3 == 2:
                critic.step()
                critic.zero_grad()
        self.log("loss", loss, on_epoch=True, on_step=False, batch_size=2)

    def configure_optimizers(self):
        return [torch.optim.Adam(each.parameters(), 0.01) for each in (self.network, self.critic)]


def allow_fsdp_on_cpu():
    connector = import_module(f"{lightning.__name__}.trainer.connectors.accelerator_connector")
    connector._AcceleratorConnector._check_strategy_and_fallback = lambda _: None
    initialize = FullyShardedDataParallel.__init__

    def initialize_on_cpu(*args, **kwargs):
        initialize(*args, **kwargs | {"device_id": torch.device("cpu")})

    FullyShardedDataParallel.__init__ = initialize_on_cpu


strategy = "ddp_find_unused_parameters_true" if "gan" in features else "ddp"
if "fsdp1" in features:
    allow_fsdp_on_cpu()
    strategy = lightning.strategies.FSDPStrategy(
        auto_wrap_policy={torch.nn.Linear} if "layers" in features else None,
        activation_checkpointing_policy={torch.nn.Linear} if "recomputed" in features else None,
        sharding_strategy="SHARD_GRAD_OP" if "flat" in features else "FULL_SHARD",
        use_orig_params="flat" not in features,
    )
if "fsdp2" in features:
    strategy = lightning.strategies.ModelParallelStrategy(int(os.environ["WORLD_SIZE"]), 1)
callbacks = [lightning.callbacks.ModelCheckpoint(monitor="score", enable_version_counter=False)]
callbacks = [] if features & {"fsdp1", "fsdp2"} else callbacks
if "swa" in features:
    callbacks.append(lightning.callbacks.WeightAveraging())
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=int(os.environ["WORLD_SIZE"]),
    strategy=strategy,
    max_epochs=int(os.environ.get("EPOCHS", "3")),
    accumulate_grad_batches=1 if "gan" in features else 2,
    val_check_interval=4,
    reload_dataloaders_every_n_epochs=2 * ("reload" in features),
    use_distributed_sampler="sampler" not in features,
    callbacks=callbacks,
    enable_checkpointing=bool(callbacks),
    logger=lightning.loggers.CSVLogger("logs"),
    enable_model_summary=False,
)
model = Gan() if "gan" in features else Model()
trainer.fit(model)
best = callbacks and callbacks[0].best_model_path
common.write_result(
    model,
    sharded=common.sharding_of(trainer.strategy.model),
    steps=trainer.global_step,
    epochs=[model.epochs_begun, model.epoch_losses],
    score=trainer.callback_metrics["score"].item(),
    best=best and [os.path.relpath(best), Path(best).exists()],
)
trainer.strategy.barrier()
