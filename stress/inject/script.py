"""A small training in which one worker is killed once. Usage: ``FRONT_END [reference]``.

The reference is not killed. Without replicas, it does not use ProcGuard either.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from contextlib import nullcontext
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from stress.inject.sites import KILLED_AT, STEPS

EPOCHS = 2
BATCH = 4
STEP_S = 0.05
"""Gives the launcher's periodic work time to run."""
IS_REFERENCE = "reference" in sys.argv
WORKER = int(os.environ.get("REPLICA_GROUP_ID", os.environ["RANK"]))
ATTEMPT = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
devices = import_module("tests.harness.devices")


def step_trained(step: int, model: nn.Module) -> None:
    if sys.argv[1] != "replica":  # a Trainer and a ``with`` block must leave the built-in types alone
        assert not isinstance(vars(SystemExit)["code"], property)
    weights = [float(parameter.detach().double().sum()) for parameter in model.parameters()]
    with open("steps.jsonl", "a", encoding="utf-8") as file:
        file.write(json.dumps([WORKER, ATTEMPT, step, weights]) + "\n")
    time.sleep(STEP_S)
    if (WORKER, step) == (0, KILLED_AT) and not (IS_REFERENCE or Path("killed").exists()):
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def train_in_loop(module: nn.Module, dataset: Any) -> None:
    from procguard import Checkpointer

    dist.init_process_group(devices.BACKEND)
    model = nn.parallel.DistributedDataParallel(module)
    optimizer = torch.optim.Adam(model.parameters())
    sampler: Any = DistributedSampler(dataset)
    loader = DataLoader(dataset, BATCH, sampler=sampler)
    state = {"step": 0}
    saving: Any = (
        nullcontext()
        if IS_REFERENCE
        else Checkpointer(None, model, optimizer, {"state": state}, loader=loader)
    )
    with saving as checkpointer:
        for epoch in checkpointer.epochs(EPOCHS) if checkpointer else range(EPOCHS):
            sampler.set_epoch(epoch)
            for (inputs,) in loader:
                optimizer.zero_grad()
                model(inputs.to(devices.DEVICE)).square().mean().backward()
                optimizer.step()
                state["step"] += 1
                step_trained(state["step"], module)
    dist.destroy_process_group()


def train_replica(module: nn.Module, dataset: Any) -> None:
    from procguard.adapters.torch import prepare

    given = module, torch.optim.SGD(module.parameters(), 0.01, 0.9), DataLoader(dataset, BATCH)
    manager, model, optimizer, loader = prepare(*given, global_batch_size=2 * BATCH, min_replica_size=2)
    for _ in manager.steps(STEPS):
        optimizer.zero_grad()
        batches = loader.micro_batches()
        for (inputs,) in batches:
            (model(inputs.to(devices.DEVICE)).square().mean() / len(batches)).backward()
        if optimizer.step():
            step_trained(manager.current_step(), module)
    manager.shutdown()


def train_with_trainer(module: nn.Module, dataset: Any) -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Journal(TrainerCallback):  # type: ignore[misc]  # the base is untyped
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            step_trained(state.global_step, module)

    arguments = TrainingArguments(
        "output",
        max_steps=STEPS,
        per_device_train_batch_size=BATCH,
        logging_steps=2,
        save_strategy="no",
        report_to=["tensorboard"],
        use_cpu=not devices.ON_GPU,
        disable_tqdm=True,
    )
    Trainer(
        module,
        arguments,
        train_dataset=[{"input": inputs} for (inputs,) in dataset],
        compute_loss_func=lambda outputs, *_, **__: outputs.square().mean(),
        callbacks=[Journal()],
    ).train()


def main(front_end: str) -> None:
    devices.select_device()
    torch.manual_seed(0)
    # On a GPU, only a tensor of a megabyte is copied in the background.
    width = 512 if devices.ON_GPU else 8
    module = nn.Sequential(nn.Linear(width, width), nn.Tanh(), nn.Linear(width, 1)).to(devices.DEVICE)
    dataset = TensorDataset(torch.randn(STEPS // EPOCHS * BATCH * int(os.environ["WORLD_SIZE"]), width))
    trainings = {"loop": train_in_loop, "replica": train_replica, "trainer": train_with_trainer}
    trainings[front_end](module, dataset)


if __name__ == "__main__":
    main(sys.argv[1])
