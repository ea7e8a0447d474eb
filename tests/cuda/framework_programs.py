"""Training programs in which Accelerate, Transformers or Lightning applies FSDP2, which requires GPUs."""

from __future__ import annotations

import lightning
import torch
import transformers
from accelerate import FullyShardedDataParallelPlugin
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from procguard.adapters.accelerate import Accelerator
from procguard.adapters.lightning import ProcGuardStrategy
from procguard.adapters.transformers import ProcGuardTrainer
from tests.adapters import framework_reference
from tests.adapters.torch.reference import MAX_NORM, SAMPLES, Net, optimizer_of
from tests.cuda.emulator import kernels
from tests.cuda.programs import BATCH, GLOBAL_BATCH, die, is_last_rank, loss_of, run, weights
from tests.cuda.snapshot_programs import lora
from tests.harness.forkserver import serve

STEPS = 4
OPTIONS = {"global_batch_size": GLOBAL_BATCH, "min_replica_size": 2}


def seed_of(role):
    return int(role == "restarted")


def with_kill_hook(loss, role, manager):
    """Return ``loss``. In the victim's third step, add a hook that kills its last rank during backward."""
    if role == "victim" and manager.current_step() == 2 and is_last_rank():
        loss.register_hook(die)
    return loss


def result_of(model):
    assert all(hasattr(each, "placements") and each.is_cuda for each in model.parameters())
    return {"weights": weights(model)}


def with_accelerate(role):
    plugin = FullyShardedDataParallelPlugin(
        fsdp_version=2, auto_wrap_policy="transformer_based_wrap", transformer_cls_names_to_wrap=["Block"]
    )
    accelerator = Accelerator(fsdp_plugin=plugin, **OPTIONS)
    model = Net(seed_of(role))
    optimizer, scheduler = optimizer_of(model)
    accelerator.step_scheduler_with_optimizer = False
    model, optimizer, loader, scheduler = accelerator.prepare(
        model, optimizer, DataLoader(range(SAMPLES), BATCH), scheduler
    )
    manager = accelerator.manager
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(with_kill_hook(loss_of(model, batch), role, manager))
            accelerator.clip_grad_norm_(model.parameters(), MAX_NORM)
            optimizer.step()
            if not accelerator.step_failed:
                scheduler.step()
            optimizer.zero_grad()
        if manager.current_step() == STEPS:
            break
    result = result_of(model)
    accelerator.state.destroy_process_group = lambda: None  # the caller still needs the process group
    accelerator.end_training()
    return result


def with_transformers(role):
    arguments = transformers.TrainingArguments(
        "saved",
        fsdp=True,
        fsdp_config={"version": 2},
        max_steps=STEPS,
        per_device_train_batch_size=BATCH,
        train_sampling_strategy="sequential",
        max_grad_norm=MAX_NORM,
        save_steps=3,
        **{"report_to": [], "disable_tqdm": True, "remove_unused_columns": False},
    )

    class Trainer(ProcGuardTrainer):
        def create_optimizer(self, model=None):
            self.optimizer, self.schedule = optimizer_of(self.model)
            return self.optimizer

        def create_scheduler(self, *args, **kwargs):
            self.lr_scheduler = self.schedule
            return self.schedule

        def compute_loss(self, *args, **kwargs):
            return with_kill_hook(super().compute_loss(*args, **kwargs), role, self.manager)

    model = framework_reference.language_model(seed_of(role))
    Trainer(model, arguments, framework_reference.sentences, range(SAMPLES), **OPTIONS).train()
    return result_of(model)


def with_lightning(role):
    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net(seed_of(role))

        def configure_model(self):
            for module in (*self.net.blocks, self.net):
                fully_shard(module, mesh=self.device_mesh["data_parallel"])

        def configure_optimizers(self):
            sgd, scheduler = optimizer_of(self)
            return [sgd], [{"scheduler": scheduler, "interval": "step"}]

        def training_step(self, batch, batch_idx):
            return with_kill_hook(loss_of(self.net, batch), role, self.trainer.strategy.manager)

        def configure_gradient_clipping(self, *args, **kwargs):
            torch.nn.utils.clip_grad_norm_(self.parameters(), MAX_NORM)

        def on_train_end(self):
            self.result = result_of(self)  # Lightning then moves the model to the CPU

    module = Module()
    lightning.Trainer(
        strategy=ProcGuardStrategy(**OPTIONS),
        accelerator="cuda",
        devices=2,
        max_steps=STEPS,
        **dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False),
    ).fit(module, DataLoader(range(SAMPLES), BATCH))
    return module.result


if __name__ == "__main__":
    kernels.install()
    serve(lambda args: run(globals() | {"lora": lora}, args))
