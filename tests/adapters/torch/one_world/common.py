"""What the observed scripts share. They do not import ProcGuard unless ``OBSERVE`` names a directory."""

from __future__ import annotations

import hashlib
import json
import os
import random
import signal
import sys
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import Dataset, IterableDataset, get_worker_info

SAMPLES = 44


def begin():
    """Return the names of the features that the command line asks for."""
    if directory := os.environ.get("OBSERVE"):
        from procguard.adapters.auto import auto_prepare

        auto_prepare(checkpoint_dir=directory, checkpoint_every=1)
    torch.manual_seed(0)
    random.seed(0)
    np.random.seed(0)
    return set(sys.argv[1:])


def rank():
    return int(os.environ.get("RANK", "0"))


def inject(step):
    """``FAULTS=SIGKILL:5,SIGTERM:9`` signals the last rank once in each of those steps."""
    for fault in os.environ.get("FAULTS", "").split(","):
        name, _, at = fault.partition(":")
        if (
            at == str(step)
            and rank() + 1 == int(os.environ.get("WORLD_SIZE", "1"))
            and not Path(fault).exists()
        ):
            Path(fault).touch()
            os.kill(os.getpid(), signal.Signals[name])


def use_deepspeed_on_cpu():
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it would compile C++


def zero_config(stage, **zero):
    sizes = {"reduce_bucket_size": 10**5, "allgather_bucket_size": 10**5}
    if stage == 3:
        sizes["stage3_param_persistence_threshold"] = 20
    return {"zero_optimization": {"stage": stage, **sizes, **zero}}


class Augmented(Dataset):
    """Draws from every kind of generator, and logs which samples it has loaded."""

    def __init__(self, length=SAMPLES, log=None):
        self.rows = torch.randn(length, 4, generator=torch.Generator().manual_seed(length))
        self.own, self.log, self.noise = np.random.default_rng(1), log, 0.1

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        if self.log:
            with open(f"{self.log}-{rank()}", "a") as file:
                print(index, file=file)
        noise = torch.rand(()) + random.random() + np.random.rand() + self.own.random()
        return {"x": self.rows[index] + noise * self.noise, "labels": self.rows[index].sin().sum()}


class Stream(IterableDataset):
    def __init__(self):
        self.samples = Augmented()

    def __iter__(self):
        worker = get_worker_info()
        order = list(range(SAMPLES))[slice(worker.id, None, worker.num_workers) if worker else slice(None)]
        random.shuffle(order)
        return map(self.samples.__getitem__, order)


class Reshuffled:
    """A batch sampler that shuffles one list again in each epoch, as soon as it is asked for an iterator."""

    def __init__(self):
        self.batch_size, self.order = 2, list(range(SAMPLES // 2))

    def __len__(self):
        return len(self.order) // 2

    def __iter__(self):
        random.shuffle(self.order)
        return iter([self.order[start : start + 2] for start in range(0, len(self.order), 2)])


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.last, self.first = nn.Linear(16, 1), nn.Linear(4, 16)  # not in the order of their gradients
        self.middle = nn.Sequential(nn.BatchNorm1d(16), nn.Dropout(0.2), nn.Linear(16, 16))
        self.calls = 0

    def forward(self, x, labels):
        self.calls += self.training
        output = self.last(self.middle(self.first(x.to(self.first.weight.dtype)))).squeeze(1)
        return {"loss": (output.float() - labels).square().mean() * (1 + self.calls / 100), "logits": output}


def digest(tensors):
    local = [getattr(each, "ds_tensor", each).detach() for each in tensors]
    local = [each.to_local() if hasattr(each, "to_local") else each for each in local]
    return hashlib.sha1(b"".join(each.float().clone().numpy().tobytes() for each in local)).hexdigest()


def sharding_of(model):
    kinds = {base.__name__ for each in model.modules() for base in type(each).__mro__}
    return "fsdp1" if "FullyShardedDataParallel" in kinds else "fsdp2" if "FSDPModule" in kinds else None


def write_result(module, **facts):
    weights = digest([*module.parameters(), *module.buffers()])
    result = {"weights": weights, "next random number": torch.rand(()).item(), **facts}
    Path(f"result-{rank()}.json").write_text(json.dumps(result))
