"""The training scripts of the stored jobs without replicas: ``one_world_job.py KIND``.

The stored jobs depend on this file, so add a kind instead of changing one. ``STOP_STEP`` preempts the job in
that step. Without ``CHECKPOINTS`` or ``--auto-prepare``, the script runs without ProcGuard.
"""

from __future__ import annotations

import json
import os
import random
import signal
import sys
import time
from collections import deque
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset

EPOCHS, STEPS_PER_EPOCH, BATCH, ACCUMULATION = 3, 5, 4, 2
STEPS = EPOCHS * STEPS_PER_EPOCH
LARGE_STATE_ENTRIES = 50_001
"""With this many plain values, a checkpoint is published without DCP's merged metadata."""
RANK, RANKS = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
CHECKPOINTS = os.environ.get("CHECKPOINTS")


def begin_step(step):
    with open(f"steps-{RANK}", "a") as file:
        print(step, file=file)
    if str(step) == os.environ.get("STOP_STEP"):
        os.kill(os.getpid(), signal.SIGTERM)
    if "STOP_STEP" in os.environ:
        time.sleep(0.5)  # fast steps could continue after the signal


class Augmented(Dataset):
    def __init__(self):
        self.rows = torch.rand(RANKS * STEPS_PER_EPOCH * ACCUMULATION * BATCH, 4)
        self.generator = np.random.default_rng(1)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        noise = torch.rand(()) + random.random() + np.random.rand() + self.generator.random()
        return {"x": self.rows[index] + noise / 4, "labels": self.rows[index].sin().sum()}


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.last, self.first = nn.Linear(16, 1), nn.Linear(4, 16)  # not in the order of their gradients
        self.norm = nn.BatchNorm1d(16)

    def forward(self, x, labels):
        hidden = self.norm(self.first(x).tanh())
        # The masks of nn.Dropout depend on whether PyTorch was built with MKL.
        dropped = hidden * (torch.rand(hidden.shape) > 0.2)
        return {"loss": (self.last(dropped).squeeze(1) - labels).square().mean()}


def adamw(model):
    """The large ``eps`` keeps the rounding errors of another CPU small."""
    return torch.optim.AdamW(model.parameters(), 0.02, eps=1e-3)


class Statistics:
    """The attributes of a callback, which a resume must find and restore."""

    def __init__(self):
        self.updates, self.epochs, self.recent = 0, [], deque(maxlen=STEPS)
        self.average, self.generator = torch.zeros(1, 16), random.Random(2)

    def update(self, network):
        self.updates += 1
        self.recent.append(self.generator.random())
        self.average.lerp_(network.last.weight.detach(), 1 / self.updates)

    def numbers(self):
        return [self.updates, *self.epochs, *self.recent, *self.average.flatten().tolist()]


def observe():
    if CHECKPOINTS:
        from procguard.adapters.auto import auto_prepare

        auto_prepare(checkpoint_dir=CHECKPOINTS)


def with_transformers():
    observe()
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Tracker(Statistics, TrainerCallback):
        def on_epoch_begin(self, args, state, control, **_):
            self.epochs.append(state.global_step)

        def on_step_begin(self, args, state, control, **_):
            begin_step(state.global_step + 1)

        def on_step_end(self, args, state, control, **_):
            self.update(network)

    arguments = TrainingArguments(
        "output",
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATION,
        dataloader_num_workers=2,
        ddp_find_unused_parameters=False,
        save_strategy="no",
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    network, tracker = Network(), Tracker()
    trainer = Trainer(
        network, arguments, train_dataset=Augmented(), callbacks=[tracker], optimizers=(adamw(network), None)
    )
    loss = trainer.train().training_loss
    return network, [loss, *tracker.numbers()]


def with_lightning():
    observe()
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = Network()

        def training_step(self, batch, batch_idx):
            if batch_idx % ACCUMULATION == 0:
                begin_step(self.global_step + 1)
            return self.network(**batch)["loss"]

        def configure_optimizers(self):
            optimizer = adamw(self)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)]

    class Tracker(Statistics, lightning.Callback):
        def on_train_epoch_start(self, trainer, module):
            self.epochs.append(trainer.global_step)

        def on_train_batch_end(self, trainer, module, *_):
            self.update(module.network)

    module, tracker = Module(), Tracker()
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=RANKS,
        strategy="ddp",
        max_epochs=EPOCHS,
        accumulate_grad_batches=ACCUMULATION,
        callbacks=[tracker],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(module, DataLoader(Augmented(), BATCH, shuffle=True, num_workers=2))
    return module, tracker.numbers()


class Losses:
    """State that a script passes to its ``Checkpointer``."""

    def __init__(self, entries):
        self.by_step = dict.fromkeys(range(1, entries + 1), 0.0)

    def state_dict(self):
        return self.by_step

    def load_state_dict(self, state):
        self.by_step = state


def run_loop(model, optimizer, update, state, entries=STEPS):
    losses, checkpointer = Losses(entries), None
    if CHECKPOINTS:
        from procguard.adapters.torch import Checkpointer

        checkpointer = Checkpointer(CHECKPOINTS, model, optimizer, state | {"losses": losses})
    with checkpointer or nullcontext():
        for step in range(checkpointer.step + 1 if checkpointer else 1, STEPS + 1):
            begin_step(step)
            x = torch.rand(BATCH, 4) + random.random() + np.random.rand()
            loss = model(x, x.sin().sum(1))["loss"]
            update(loss)
            losses.by_step[step] = loss.item()
            if checkpointer:
                checkpointer.end_step()
    return model, [len(losses.by_step), *(losses.by_step[step + 1] for step in range(STEPS))]


def join_world():
    dist.init_process_group("gloo")
    network = Network()
    seed_all(RANK + 1)
    return network


def with_pytorch(wrap, entries=STEPS):
    model = wrap(join_world())
    optimizer = adamw(model)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)

    def update(loss):
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()

    return run_loop(model, optimizer, update, {"scheduler": scheduler}, entries)


def fsdp1(network):
    from torch.distributed.fsdp import FullyShardedDataParallel

    return FullyShardedDataParallel(network, device_id=torch.device("cpu"))


def with_deepspeed(stage):
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it would compile C++
    network = join_world()
    config = {
        "train_micro_batch_size_per_gpu": BATCH,
        "zero_optimization": {"stage": stage, "reduce_bucket_size": 10**5, "allgather_bucket_size": 10**5},
        "zero_allow_untested_optimizer": True,
        "scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": 0.02, "warmup_num_steps": STEPS}},
    }
    engine, *_ = deepspeed.initialize(model=network, optimizer=adamw(network), config=config)

    def update(loss):
        engine.backward(loss)
        engine.step()

    return run_loop(engine, None, update, {})


KINDS = {
    "transformers": with_transformers,
    "lightning": with_lightning,
    "ddp": partial(with_pytorch, nn.parallel.DistributedDataParallel),
    "large": partial(with_pytorch, nn.parallel.DistributedDataParallel, LARGE_STATE_ENTRIES),
    "fsdp1": partial(with_pytorch, fsdp1),
    "zero2": partial(with_deepspeed, 2),
    "zero3": partial(with_deepspeed, 3),
}


def seed_all(seed):
    torch.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed)


def main(kind):
    seed_all(0)
    model, state = KINDS[kind]()
    tensors = [getattr(each, "ds_tensor", each) for each in (*model.parameters(), *model.buffers())]
    result = {
        "weights": [value for each in tensors for value in each.flatten().tolist()],
        "state": state,
        "random numbers": [torch.rand(()).item(), random.random(), np.random.rand()],
    }
    Path(f"result-{RANK}.json").write_text(json.dumps(result))
    dist.barrier()


if __name__ == "__main__":
    main(sys.argv[1])
