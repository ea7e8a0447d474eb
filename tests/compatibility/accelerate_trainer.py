"""An Accelerate script that runs on each release. It saves its state after every step.

``accelerate_trainer.py STEPS`` trains with each kind of loader, and writes the batches to ``batches.json``.
"""

from __future__ import annotations

import json
import sys
import uuid
from pathlib import Path

import torch
from torch.utils.data import DataLoader, WeightedRandomSampler

from procguard.adapters.accelerate import Accelerator, set_seed


def generator():
    return torch.Generator().manual_seed(3)


LOADERS = {
    "generator": lambda: DataLoader(range(16), 4, shuffle=True, generator=generator()),
    "sampler": lambda: DataLoader(
        range(16), 4, sampler=WeightedRandomSampler([1.0] * 16, 16, generator=generator())
    ),
    "plain": lambda: DataLoader(range(16), 4, shuffle=True),
}


def train(kind, first, last):
    set_seed(42)
    accelerator = Accelerator(cpu=True, manager={"job_id": uuid.uuid4().hex})
    model, seen = torch.nn.Linear(1, 1), []
    sgd = torch.optim.SGD(model.parameters(), 0.001)
    model, optimizer, loader = accelerator.prepare(model, sgd, LOADERS[kind]())
    if first:
        accelerator.load_state(f"{kind}-{first}")
    while accelerator.manager.current_step() < last:
        for batch in loader:
            accelerator.backward(model(batch[:, None].float()).mean())
            optimizer.step()
            optimizer.zero_grad()
            if not accelerator.optimizer_step_was_skipped:
                seen.append(batch.tolist())
                accelerator.save_state(f"{kind}-{accelerator.manager.current_step()}")
            if accelerator.manager.current_step() == last:
                break
    accelerator.end_training()
    return seen


if __name__ == "__main__":
    Path("batches.json").write_text(json.dumps({kind: train(kind, 0, int(sys.argv[1])) for kind in LOADERS}))
