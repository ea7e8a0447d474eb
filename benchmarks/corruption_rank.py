"""One replica of ``benchmarks.corruption``: the GPT of ``loss_curve``, on a device that makes errors."""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from math import inf
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils.data import DataLoader

from benchmarks.loss_curve_rank import BATCH_SIZE, BYTES, MAX_NORM, build
from procguard.adapters.torch import prepare

REPLICAS, HELD_OUT = 2, 256
ERROR_MIN = 3.0
"""Injected errors exceed this multiple of the correct gradient's norm."""
FAULT_SHARE, ODD_BATCH_SHARE, TILE = 0.04, 0.03, 64


class Run(NamedTuple):
    directory: Path
    steps: int
    lighthouse: str
    is_heavy_tailed: bool
    has_faults: bool


def corrupted(seed: int, tensor: torch.Tensor) -> torch.Tensor:
    """Flip one exponent bit, or scale a tile or the whole tensor."""
    random, result = Random(seed), tensor.detach().clone(memory_format=torch.contiguous_format)
    flat, at = result.view(-1), random.randrange(tensor.numel())
    if (kind := random.randrange(3)) == 0:
        flat.view(torch.int32)[at] ^= 1 << random.randrange(23, 31)
    elif kind == 1:
        flat[at : at + TILE] *= 10 ** random.uniform(0, 4)
    else:
        flat *= 10 ** random.uniform(0, 2)
    return result


@contextmanager
def fault(gpt: nn.Module, seed: int) -> Iterator[None]:
    """Corrupt one layer's output, the gradient of that output, or the gradient of its weight."""
    random, spoil = Random(seed), partial(corrupted, seed + 1)
    layer = random.choice([each for each in gpt.modules() if type(each) is nn.Linear])
    site = random.choice(["output", "output gradient", "weight gradient"])

    def on_forward(module: nn.Module, inputs: Any, output: torch.Tensor) -> None:
        if site == "output":
            output.data.copy_(spoil(output))
        else:
            output.register_hook(spoil)

    is_weight = site == "weight gradient"
    with layer.weight.register_hook(spoil) if is_weight else layer.register_forward_hook(on_forward):
        yield


def large_fault(gpt: nn.Module, batch: torch.Tensor, random: Random) -> tuple[int, float]:
    """Draw faults until one causes a large but finite error. Return its seed and the error."""

    def gradient() -> torch.Tensor:
        with torch.random.fork_rng([]):
            parts = torch.autograd.grad(gpt(batch), list(gpt.parameters()))
        return torch.cat([each.flatten() for each in parts]).double()

    correct = gradient()
    while True:
        with fault(gpt, seed := random.getrandbits(32)):
            error = float((gradient() - correct).norm() / correct.norm())
        if ERROR_MIN < error < inf:
            return seed, error


def with_heavy_tail(rows: list[torch.Tensor]) -> torch.Tensor:
    """Replace some batches with noise or with one repeated byte."""
    batch, chance = torch.stack(rows), torch.rand(()).item()
    if chance > ODD_BATCH_SHARE:
        return batch
    noise = torch.randint_like(batch, BYTES)
    return noise if chance > ODD_BATCH_SHARE / 2 else batch.fill_(noise[0, 0])


def train_replica(run: Run, replica: int) -> None:
    logging.basicConfig(filename=run.directory / f"{replica}.log")
    data, gpt, adamw, scheduler = build()
    collate = with_heavy_tail if run.is_heavy_tailed else torch.stack
    manager, model, optimizer, loader = prepare(
        gpt,
        adamw,
        DataLoader(data[HELD_OUT:], BATCH_SIZE, shuffle=True, collate_fn=collate),
        scheduler,
        seed_micro_batches=True,
        min_replica_size=REPLICAS,
        checkpoint_dir=run.directory / "checkpoints",
        check_outliers=True,
        lighthouse_addr=run.lighthouse,
        job_id=run.directory.name,
        replica_id=str(replica),
    )
    random, attempts, errors = Random(0), Counter[int](), []
    for step in manager.steps(run.steps):
        batch, seed, error = loader.take(), 0, 0.0
        if run.has_faults and replica and not attempts[step] and random.random() < FAULT_SHARE:
            seed, error = large_fault(gpt, batch, random)
        attempts[step] += 1
        optimizer.zero_grad()
        with fault(gpt, seed) if error else nullcontext():
            model(batch).backward()
        nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
        has_committed = optimizer.step()
        if error:
            errors.append({"step": step, "size": error, "is_caught": not has_committed})
    manager.shutdown()
    with torch.no_grad():
        loss = gpt.eval()(data[:HELD_OUT]).item()
    result = {"loss": loss, "repeats": attempts.total() - run.steps, "errors": errors}
    (run.directory / f"{replica}.json").write_text(json.dumps(result))
