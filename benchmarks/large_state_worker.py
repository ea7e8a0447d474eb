"""One process of ``benchmarks.large_states``, which ``procguard-run`` starts: ``KIND SIZE ROUNDS``.

It alternates between ProcGuard and its reference, and writes the samples to ``samples.json``.
"""

from __future__ import annotations

import json
import sys
import time
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Dataset

from procguard import Checkpointer

NEVER = 10**9
BATCHES = 100
TRANSFORMS = 5

samples: dict[str, list[float]] = defaultdict(list)


@contextmanager
def timed(name: str) -> Iterator[None]:
    began = time.perf_counter()
    yield
    samples[name].append(1000 * (time.perf_counter() - began))


def tiny_parameters(count: int) -> tuple[nn.Module, torch.optim.Optimizer]:
    model = nn.Sequential(*(nn.Linear(2, 2) for _ in range(count // 2)))
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    optimizer = torch.optim.Adam(model.parameters())
    optimizer.step()
    return model, optimizer


def private_mib() -> float:
    """Return this process's resident memory without shared pages, which is where the snapshots are."""
    memory = psutil.Process().memory_info()
    return float(memory.rss - memory.shared) / 2**20


def steps(size: int, rounds: int) -> None:
    """Time all that ProcGuard adds to a step: its hooks around an empty update, and ``end_step``."""
    model, optimizer = tiny_parameters(size)
    for _ in range(rounds):
        with timed("optimizer"):
            optimizer.step()
    # The noise of a real update would drown the difference.
    hooked = torch.optim.Optimizer.profile_hook_step(lambda _: None)
    for _ in range(10 * rounds):
        with timed("plain"):
            hooked(optimizer)
    with Checkpointer(None, model, optimizer, snapshot_every=NEVER, checkpoint_every=NEVER) as checkpointer:
        for _ in range(10 * rounds):
            with timed("procguard"):
                hooked(optimizer)
                checkpointer.end_step()


def snapshots(size: int, rounds: int) -> None:
    model, optimizer = tiny_parameters(size)

    def state() -> dict[str, Any]:
        return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}

    before_mib = private_mib()
    checkpointer = Checkpointer(None, model, optimizer, snapshot_every=1, checkpoint_every=NEVER)
    for _ in range(3):  # the first ones allocate the buffers
        optimizer.step()
        checkpointer.end_step()
        checkpointer.wait()
    samples["memory"].append(private_mib() - before_mib)
    for _ in range(rounds):
        optimizer.step()
        with timed("snapshot"):
            checkpointer.end_step()
            checkpointer.wait()
        with timed("copy"):
            plain_copy(model, optimizer)
    with timed("final checkpoint"):
        checkpointer.close()
    with timed("dcp.save"), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        dcp.save(state(), checkpoint_id="dcp", no_dist=True)


def plain_copy(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    weights = {key: value.clone() for key, value in model.state_dict().items()}
    moments = [
        {key: value.clone() for key, value in state.items()}
        for state in optimizer.state_dict()["state"].values()
    ]
    assert len(weights) == len(moments)


class Scale:
    def __init__(self) -> None:
        self.factor = 1.0
        self.probability = 0.5

    def __call__(self, sample: torch.Tensor) -> torch.Tensor:
        return sample


class Samples(Dataset):  # type: ignore[misc]
    def __init__(self, size: int, *, cache: bool = False, paths: bool = False, transforms: int = 0) -> None:
        self.size = size
        self.cache: list[torch.Tensor | None] | None = [None] * size if cache else None
        self.paths = [f"/data/train/{index:08d}.jpg" for index in range(size if paths else 0)]
        self.transforms = [Scale() for _ in range(transforms)]

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, index: int) -> torch.Tensor:
        sample = torch.ones(2)
        for transform in self.transforms:
            sample = transform(sample)
        if self.cache is not None:
            self.cache[index] = sample
        return sample


DATASETS: dict[str, Callable[[int], Any]] = {
    "concat": lambda size: ConcatDataset([Samples(1000, transforms=TRANSFORMS) for _ in range(size)]),
    "cache": lambda size: Samples(size, cache=True),
    "paths": lambda size: Samples(size, paths=True),
}


def batches(kind: str, size: int, rounds: int) -> None:
    """Time the requests for batches without ProcGuard, with it, and with a snapshot in each."""

    def train(name: str, loader: Any, optimizer: torch.optim.Optimizer, count: int) -> None:
        with timed(f"{name}: epoch start"):
            iterator = iter(loader)
            next(iterator)
        for _ in range(count):
            optimizer.step()
            with timed(name):
                next(iterator)

    model, optimizer = tiny_parameters(2)
    for name, every, count in (("plain", 0, BATCHES), ("batch", NEVER, BATCHES), ("snapshot", 1, 5)):
        loader = DataLoader(DATASETS[kind](size), 8, shuffle=True)
        if not every:
            for _ in range(rounds):
                train(name, loader, optimizer, count)
            continue
        options: dict[str, Any] = {"snapshot_every": every, "checkpoint_every": NEVER}
        with Checkpointer(f"run-{name}", model, optimizer, loader=loader, **options) as checkpointer:
            for _ in checkpointer.epochs(rounds):
                train(name, loader, optimizer, count)


def main(kind: str, size: int, rounds: int) -> None:
    if kind in DATASETS:
        batches(kind, size, rounds)
    else:
        {"steps": steps, "snapshots": snapshots}[kind](size, rounds)
    Path("samples.json").write_text(json.dumps(samples))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
