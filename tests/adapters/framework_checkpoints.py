"""The training task of ``checkpointing.trainer``, written for Lightning, Transformers and Accelerate.

Each ``with_*`` function trains with ``checkpoint_dir`` set, calls ``after_step(manager)`` after every step,
and returns the numbers of the steps that it trained.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from pathlib import Path

import lightning
import torch.distributed as dist
import transformers
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from procguard.adapters.accelerate import Accelerator
from procguard.adapters.lightning import ProcGuardStrategy
from procguard.adapters.transformers import ProcGuardTrainer
from tests.adapters.torch.checkpointing.trainer import GLOBAL_BATCH, optimizers, setup
from tests.harness.forkserver import serve

STEPS_PER_EPOCH = 5


def ranks():
    return int(os.environ.get("WORLD_SIZE", "1"))


def with_lightning(directory, steps, after_step, fsdp=False, **options):
    net, data = setup()
    trained = []

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def configure_model(self):
            if fsdp:
                fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

        def configure_optimizers(self):
            optimizer, scheduler = optimizers(self)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        def training_step(self, batch, index):
            assert (self.current_epoch, index) == divmod(self.global_step, STEPS_PER_EPOCH)
            return nn.functional.mse_loss(self.net(batch[0]), batch[1])

        def on_train_batch_end(self, *arguments):
            trained.append(self.global_step)
            after_step(self.trainer.strategy.manager)

    limit = {"max_steps": steps} if steps % STEPS_PER_EPOCH else {"max_epochs": steps // STEPS_PER_EPOCH}
    lightning.Trainer(
        strategy=ProcGuardStrategy(checkpoint_dir=directory / "checkpoints", **options),
        accelerator="cpu",
        devices=ranks(),
        default_root_dir=directory / "own",
        logger=False,
        enable_progress_bar=False,
        **limit,
    ).fit(Module(), DataLoader(data, GLOBAL_BATCH // ranks()))
    return trained


def with_transformers(directory, steps, after_step, **options):
    net, data = setup()
    trained = []

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.net = net

        def forward(self, inputs, labels):
            return {"loss": nn.functional.mse_loss(self.net(inputs), labels)}

    class Callback(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **others):
            trained.append(state.global_step)
            after_step(trainer.manager)

    model = Model()
    arguments = transformers.TrainingArguments(
        str(directory / "own"),
        max_steps=steps,
        per_device_train_batch_size=GLOBAL_BATCH // ranks(),
        max_grad_norm=0,
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
    )
    trainer = ProcGuardTrainer(
        model,
        arguments,
        train_dataset=[{"inputs": inputs, "labels": labels} for inputs, labels in data],
        optimizers=optimizers(model),
        callbacks=[Callback()],
        checkpoint_dir=directory / "checkpoints",
        manager=options,
    )
    trainer._get_train_sampler = lambda dataset=None: None  # disables shuffling
    trainer.train()
    return trained


def with_accelerate(directory, steps, after_step, fsdp=False, **options):
    net, data = setup()
    accelerator = Accelerator(
        cpu=True,
        step_scheduler_with_optimizer=False,
        checkpoint_dir=directory / "checkpoints",
        manager=options,
    )
    model, trained = nn.Sequential(), []
    model.add_module("net", net)
    if fsdp:
        fully_shard(model)
    optimizer, scheduler = optimizers(model)
    model, optimizer, loader = accelerator.prepare(
        model, optimizer, DataLoader(data, GLOBAL_BATCH // ranks())
    )
    scheduler = accelerator.prepare(scheduler)  # prepared after the checkpoint was loaded
    batches = (batch for _ in range(sys.maxsize) for batch in loader)
    try:
        while accelerator.manager.current_step() < steps:
            inputs, targets = next(batches)
            accelerator.backward(nn.functional.mse_loss(model(inputs), targets))
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            trained.append(accelerator.manager.current_step())
            after_step(accelerator.manager)
    except Exception:
        accelerator.manager.shutdown()
        raise
    accelerator.end_training()
    return trained


def main(words):
    """Run one rank for ``checkpointing.runs``.

    The arguments are ``DIRECTORY --options JSON FRAMEWORK STEPS SIGNAL_AT``. Rank 0 sends itself SIGTERM at
    step ``SIGNAL_AT``.
    """
    directory, _, options, framework, steps, signal_at = words
    os.environ.update(LOCAL_RANK=os.environ["RANK"], LOCAL_WORLD_SIZE=os.environ["WORLD_SIZE"])
    dist.init_process_group("gloo")

    def after_step(manager):
        if manager.current_step() == int(signal_at) and dist.get_rank() == 0:
            signal.raise_signal(signal.SIGTERM)

    globals()[f"with_{framework}"](Path(directory), int(steps), after_step, **json.loads(options))


if __name__ == "__main__":
    serve(main)
