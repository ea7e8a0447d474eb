"""A training script with a faulty device or unusual data, for ``test_repeats``."""

from __future__ import annotations

import os
import time
from collections import Counter, UserDict

import torch
from torch import nn
from torch.utils.data import DataLoader, default_collate

from procguard.adapters.torch import prepare
from tests.adapters.torch.programs import distribute, weights

STEPS, GLOBAL_BATCH, ODD_STEP = 12, 12, 8
ODD_SAMPLE = ODD_STEP * GLOBAL_BATCH + 1


class Rows(torch.utils.data.Dataset):
    def __init__(self, is_random, has_odd_sample):
        self.is_random = is_random
        self.inputs = torch.randn(1200, 4, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
        self.targets = self.inputs.sum(1, keepdim=True)
        if has_odd_sample:
            self.targets[ODD_SAMPLE] = 1e4

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        return {"inputs": self.inputs[index] + self.is_random * torch.rand(4), "targets": self.targets[index]}


class Network(nn.Module):
    def __init__(self, is_random):
        super().__init__()
        torch.manual_seed(0)
        layers = [nn.BatchNorm1d(8), nn.Dropout(0.3)] if is_random else []
        self.blocks = nn.Sequential(nn.Sequential(nn.Linear(4, 8), *layers, nn.Tanh()), nn.Linear(8, 1))
        self.double()

    def forward(self, batch):
        targets = batch.pop("targets").mul_(0.5)  # scripts modify their batches
        return (self.blocks(batch["inputs"]) - targets).square().mean()


def collate(rows):
    return UserDict(default_collate(rows))


def reference(steps, zeroed=None):
    model = Network(is_random=False)
    optimizer = torch.optim.SGD(model.parameters(), 1e-3, 0.9)
    for step, batch in zip(range(steps), DataLoader(Rows(False, False), GLOBAL_BATCH), strict=False):
        optimizer.zero_grad()
        (model(batch) * (step != zeroed)).backward()
        optimizer.step()
    return weights(model)


def train(
    replicas,
    mode="plain",
    is_random=False,
    has_odd_sample=False,
    workers=0,
    faults=(),
    factor=1e4,
    is_stuck=False,
    own_noise=False,
    repairs=False,
    **options,
):
    """The last rank of the last replica scales its loss by ``factor`` in the steps ``faults``.

    That happens in the first attempt only, unless the device ``is_stuck``.
    """
    replica, rank, ranks = (int(os.environ[name]) for name in ("REPLICA_GROUP_ID", "RANK", "WORLD_SIZE"))
    network = distribute(Network(is_random), mode)
    torch.manual_seed(100 + 10 * replica + rank)
    noise = torch.Generator().manual_seed(replica)
    data = DataLoader(
        Rows(is_random, has_odd_sample),
        4 // ranks,
        num_workers=workers,
        collate_fn=collate,
    )
    manager, model, optimizer, loader = prepare(
        network,
        torch.optim.SGD(network.parameters(), 1e-3, 0.9),
        data,
        global_batch_size=GLOBAL_BATCH,
        **{"min_replica_size": replicas, "check_outliers": True} | options,
    )
    attempts, sizes = Counter(), []
    for step in manager.steps(STEPS):
        is_faulty = (replica, rank) == (replicas - 1, ranks - 1) and step in faults
        scale = float(factor) if is_faulty and (is_stuck or not attempts[step]) else 1
        scale *= 1 + own_noise * torch.rand((), generator=noise).item()
        attempts[step] += 1
        optimizer.zero_grad()
        batches = loader.micro_batches()
        for batch in batches:
            (scale * model(batch) / len(batches)).backward()
        for each in network.parameters() if repairs else ():
            each.grad.nan_to_num_(0.0)
        if not step and manager.num_participants() < replicas:
            time.sleep(0.05)
            manager.abandon_step()
        if optimizer.step():
            sizes.append(manager.num_participants())
    manager.shutdown()
    state = weights(model) + [value for each in network.buffers() for value in each.flatten().tolist()]
    repeats = {step: count - 1 for step, count in attempts.items() if step and count > 1}
    return {"state": state, "repeats": repeats, "replicas": sizes}


def train_on_own_data(replicas, mode="plain", factor=1, is_stuck=False, is_random=False, **options):
    """Like ``train``, but the script loads the data, and the fault is in ``ODD_STEP``."""
    replica, rank, ranks = (int(os.environ[name]) for name in ("REPLICA_GROUP_ID", "RANK", "WORLD_SIZE"))
    network, rows = distribute(Network(is_random), mode), Rows(is_random, has_odd_sample=False)
    optimizer = (
        torch.optim.Adam(network.parameters())
        if is_random
        else torch.optim.SGD(network.parameters(), 1e-3, 0.9)
    )
    manager, model, optimizer, _ = prepare(network, optimizer, None, min_replica_size=replicas, **options)
    torch.manual_seed(100 + 10 * replica + rank)
    factors = {ODD_STEP: factor} if (replica, rank) == (replicas - 1, ranks - 1) else {}
    for step in manager.steps(STEPS):
        indices = range(step * GLOBAL_BATCH, (step + 1) * GLOBAL_BATCH)
        batch = default_collate([rows[i] for i in indices[replica * ranks + rank :: replicas * ranks]])
        optimizer.zero_grad()
        (model(batch) * (factors.get if is_stuck else factors.pop)(step, 1)).backward()
        optimizer.step()
    manager.shutdown()
    return {
        "state": weights(model) + [value for each in network.buffers() for value in each.flatten().tolist()]
    }
