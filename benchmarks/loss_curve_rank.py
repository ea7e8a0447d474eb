"""One process of ``benchmarks.loss_curve``: trains a small byte-level GPT on Python's language reference."""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from multiprocessing.synchronize import Barrier
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, NamedTuple

import numpy as np
import torch
import torch._dynamo  # the optimizer imports it, which would delay each restart
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from procguard.adapters.torch import prepare
from procguard.errors import JobFinished

REPLICAS, MICRO_BATCHES, BATCH_SIZE = 3, 6, 4
GLOBAL_BATCH_SIZE = MICRO_BATCHES * BATCH_SIZE
LENGTH, WIDTH, HEADS, LAYERS, BYTES = 64, 96, 4, 2, 256
DROPOUT, MAX_NORM, LEARNING_RATE, WARMUP_STEPS = 0.1, 1.0, 1e-3, 10
POLL_S = 0.005
STEPS_PER_TURN = 5
STEPS_DOWN = 5
"""The survivors train this many steps before a killed replica is restarted."""
SLOW_STEP_S = 1.0
"""Their delay per step until it has rejoined. They cannot just wait, because it catches up between steps."""


class Run(NamedTuple):
    """The settings that all processes of one run share."""

    directory: Path
    steps: int
    lighthouse: str = ""
    kills: tuple[int, ...] = ()
    """Kill number i hits replica i % REPLICAS in this step."""


class GPT(nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(BYTES, WIDTH), nn.Embedding(LENGTH, WIDTH)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(
                WIDTH, HEADS, 4 * WIDTH, DROPOUT, "gelu", batch_first=True, norm_first=True
            )
            for _ in range(LAYERS)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, BYTES))

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        """Return the mean loss of predicting each next byte."""
        hidden = self.tokens(text[:, :-1]) + self.positions.weight
        mask = nn.Transformer.generate_square_subsequent_mask(LENGTH)
        for block in self.blocks:
            hidden = block(hidden, mask, is_causal=True)
        return nn.functional.cross_entropy(self.head(hidden).flatten(0, 1), text[:, 1:].flatten())


def build() -> tuple[torch.Tensor, GPT, torch.optim.Optimizer, Any]:
    """Return the samples, the model, the optimizer and the scheduler."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    text = torch.tensor(list("\n".join(topics.values()).encode()))
    model = GPT()
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 0.1, total_iters=WARMUP_STEPS)
    return text.unfold(0, LENGTH + 1, LENGTH), model, optimizer, scheduler


def record(run: Run, name: str, **facts: Any) -> None:
    with (run.directory / f"{name}.jsonl").open("a") as file:
        file.write(json.dumps(facts) + "\n")


def plain_trainer(rank: int, ranks: int) -> Callable[[int], tuple[list[int], float]]:
    """Return a function that trains one step without ProcGuard, alone or as one rank of torch's DDP."""
    data, gpt, optimizer, scheduler = build()
    model: Any = gpt if ranks == 1 else nn.parallel.DistributedDataParallel(gpt)
    own, order = MICRO_BATCHES // ranks, list[int]()

    def train(step: int) -> tuple[list[int], float]:
        while len(order) < (step + 1) * GLOBAL_BATCH_SIZE:
            order.extend(np.random.RandomState([0, len(order) // len(data)]).permutation(len(data)).tolist())
        optimizer.zero_grad()
        samples, total = [], 0.0
        for part in range(own):
            number = step * MICRO_BATCHES + rank * own + part
            batch = order[number * BATCH_SIZE : (number + 1) * BATCH_SIZE]
            torch.default_generator.manual_seed(number)
            with model.no_sync() if ranks > 1 and part < own - 1 else nullcontext():
                loss = model(data[batch]) / own
                loss.backward()
            samples += batch
            total += loss.item()
        nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
        optimizer.step()
        scheduler.step()
        return samples, total

    return train


def train_alone(run: Run) -> None:
    train = plain_trainer(0, 1)
    for step in range(run.steps):
        samples, loss = train(step)
        record(run, "0", step=step, samples=samples, loss=loss)


def train_ddp(run: Run, rank: int, turns: Barrier) -> None:
    store = dist.FileStore(str(run.directory / "store"), REPLICAS)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=REPLICAS)
    train = plain_trainer(rank, REPLICAS)
    for step in range(run.steps):
        take_turns(turns, step)
        began = time.perf_counter()
        train(step)
        record(run, f"ddp-{rank}", step=step, ms=(time.perf_counter() - began) * 1000)
    turns.wait()


def take_turns(turns: Barrier, step: int) -> None:
    """Let the other job run between groups of steps, so that background load affects both equally."""
    if step % STEPS_PER_TURN == 0:
        turns.wait()
        if step:
            turns.wait()


def train_replica(run: Run, replica: int, turns: Barrier | None = None) -> None:
    """Train with ProcGuard."""
    data, gpt, adamw, scheduler = build()
    manager, model, optimizer, loader = prepare(
        gpt,
        adamw,
        DataLoader(range(len(data)), BATCH_SIZE, shuffle=True),
        scheduler,
        global_batch_size=GLOBAL_BATCH_SIZE,
        seed_micro_batches=True,
        min_replica_size=REPLICAS - 1,
        lighthouse_addr=run.lighthouse,
        job_id=run.directory.name,
        replica_id=str(replica),
    )
    (run.directory / f"joined-{os.getpid()}").touch()
    while count(run, "joined") < REPLICAS:
        time.sleep(POLL_S)
    if turns is not None:
        turns.wait()
    steps_down, has_committed = 0, True
    while manager.current_step() < run.steps:
        if turns is not None and has_committed:
            take_turns(turns, manager.current_step())
        began = time.perf_counter()
        optimizer.zero_grad()
        batches, samples, total = loader.micro_batches(), [], 0.0
        for batch in batches:
            loss = model(data[batch]) / len(batches)
            if run.kills and manager.num_participants() == REPLICAS:
                kill_if_due(run, replica, manager.current_step())
            loss.backward()
            samples += batch.tolist()
            total += loss.item()
        model.clip_grad_norm_(MAX_NORM)
        # A replica can miss a commit and heal instead, so each attempt is recorded before its outcome.
        attempt = {"step": manager.current_step(), "members": [str(each[:2]) for each in manager.members()]}
        if weight := batches.weight:  # a rehearsal or a healing step runs placeholder batches
            record(run, str(replica), **attempt, samples=samples, loss=total * weight)
        if has_committed := optimizer.step():
            quorum, ms = manager.state_dict()["committed_in"], (time.perf_counter() - began) * 1000
            record(run, f"commits-{replica}", **attempt, quorum=quorum, ms=ms)
            steps_down = steps_down + 1 if manager.num_participants() < REPLICAS else 0
            if steps_down >= STEPS_DOWN:
                (run.directory / f"restart-{count(run, 'killed')}").touch()
                time.sleep(SLOW_STEP_S)
    manager.shutdown()


def restart_replica(run: Run, replica: int) -> None:
    with suppress(JobFinished):  # the report counts this as a kill without a rejoin
        train_replica(run, replica)


def count(run: Run, event: str) -> int:
    return len(list(run.directory.glob(f"{event}-*")))


def kill_if_due(run: Run, replica: int, step: int) -> None:
    number = count(run, "killed")
    if number < len(run.kills) and number % REPLICAS == replica and step >= run.kills[number]:
        (run.directory / f"killed-{step}").touch()
        os.kill(os.getpid(), signal.SIGKILL)
