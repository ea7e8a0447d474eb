"""Training programs that count the work of a step, and that change the order of their gradients."""

from __future__ import annotations

import gc
import os
import random
import sys
from collections import Counter

import torch
from torch import nn
from torch.utils.data import DataLoader

import procguard
from procguard.adapters.torch import prepare
from procguard.adapters.torch.replicas.gradients import ddp
from tests.adapters.torch.programs import weights

PACKAGE = os.path.dirname(procguard.__file__)
COUNTED = {
    ("torch/groups/group.py", "allreduce"): "all-reduces",
    ("torch/groups/group.py", "_confirm_and_sum"): "barriers",
    ("collective/group.py", "announce"): "ring operations",
    ("step/driver.py", "_request"): "quorum requests",
}
TIMED = ("step/work.py", "collective/io_thread.py", "client/progress.py")
"""What these modules call depends on when a collective completes, or on a timer."""
GLOBAL_BATCH, LAYERS = 4, 8


def set_up(replicas, bucket_bytes):
    ddp.FIRST_BUCKET_MB = ddp.SMALL_BUCKET_MB = bucket_bytes / ddp.MEBIBYTE
    if replicas == 1:
        del os.environ["PROCGUARD_LIGHTHOUSE"], os.environ["REPLICA_GROUP_ID"]


def counts(count, layers, bucket_bytes=1 << 20, has_unused=False):
    """Return the counts of a steady step.

    ``calls`` counts ProcGuard's Python functions on the training thread, and the functions that they call.
    """
    set_up(count, bucket_bytes)
    net = nn.Sequential(*[part for _ in range(layers) for part in (nn.Linear(4, 4), nn.BatchNorm1d(4))])
    if has_unused:
        net[2].unused = nn.Linear(1, 1)
    adamw = torch.optim.AdamW(net.parameters(), 1e-9, fused=True)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(adamw, 100)
    batches = DataLoader(torch.eye(4).repeat(100, 1), 4)
    manager, model, optimizer, loader = prepare(
        net, adamw, batches, checkpoint_dir=f"saved-{layers}-{bucket_bytes}", min_replica_size=count
    )
    steps, timed = [], []

    def on_event(frame, event, argument):
        code = frame.f_code
        if timed:
            if event == "return" and frame is timed[0]:
                timed.clear()
        elif event == "call" and PACKAGE in code.co_filename + frame.f_back.f_code.co_filename:
            names = [name for (f, n), name in COUNTED.items() if code.co_name == n and f in code.co_filename]
            steps[-1].update(["calls", *names])
            if code.co_filename.endswith(TIMED):
                timed.append(frame)

    gc.disable()  # a collection could run finalizers
    for step in range(12):
        steps.append(Counter())
        sys.setprofile(on_event if step >= 10 else None)
        batch = loader.take()
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        model.clip_grad_norm_(1.0)
        assert optimizer.step()
        scheduler.step()
        sys.setprofile(None)
    manager.shutdown()
    hooked = sum(bool(each._post_accumulate_grad_hooks) for each in net.parameters())
    return {
        **steps[-1],
        "buckets": len(model._buckets),
        "hooked": hooked,
    }


class Routed(nn.Module):
    """Each sample takes its own route through some of the layers. The routes change every third step."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(4, 4) for _ in range(LAYERS))

    def forward(self, sample):
        step, lane = divmod(sample, GLOBAL_BATCH)
        rng, values = random.Random(f"{step // 3} {lane}"), torch.full((4,), sample % 7 / 7)
        for index in rng.sample(range(LAYERS), rng.choice([1, 2, 4, LAYERS])):
            values = self.layers[index](values).tanh()
        return values.square().mean()

    def optimizer(self):
        return torch.optim.SGD(self.parameters(), 0.05, momentum=0.5, weight_decay=0.1)


def routed(count, steps, set_to_none):
    set_up(count, bucket_bytes=200)
    net, samples = Routed(), DataLoader(range(steps * GLOBAL_BATCH))
    manager, model, optimizer, loader = prepare(
        net, net.optimizer(), samples, global_batch_size=GLOBAL_BATCH, min_replica_size=count
    )
    for _ in manager.steps(steps):
        optimizer.zero_grad(set_to_none)
        for batch in (batches := loader.micro_batches()):
            (model(int(batch)) / len(batches)).backward()
        assert optimizer.step()
    manager.shutdown()
    return weights(model)
