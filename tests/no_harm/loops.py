"""Training loops of a script's own. Each runs as plain PyTorch if ``directory`` is None."""

from __future__ import annotations

from contextlib import nullcontext

import torch
from torch.utils.data import DataLoader

from procguard.adapters.torch import Checkpointer, prepare
from tests.no_harm.habits import BATCH, EPOCHS, SAMPLES


def train_on(batch, habit, model, optimizer):
    optimizer.zero_grad()
    habit.loss(model, **batch).backward()
    habit.after_backward()
    torch.nn.utils.clip_grad_norm_(habit.network.parameters(), habit.max_norm)
    habit.before_update()
    optimizer.step()


def prepared(habit, directory):
    parts = habit.network, habit.optimizer(), DataLoader(habit, BATCH)
    if directory is None:
        return lambda: None, *parts
    manager, *parts = prepare(*parts, checkpoint_dir=directory)
    return manager.shutdown, *parts


def prepare_with_epochs(habit, directory):
    shutdown, model, optimizer, loader = prepared(habit, directory)
    for _ in range(EPOCHS):
        for batch in loader:
            train_on(batch, habit, model, optimizer)
    shutdown()


def prepare_with_counted_steps(habit, directory):
    shutdown, model, optimizer, loader = prepared(habit, directory)

    def endless():
        while True:
            yield from loader

    batches = endless()
    for _ in range(EPOCHS * SAMPLES // BATCH):
        train_on(next(batches), habit, model, optimizer)
    shutdown()


def prepare_with_overflows(habit, directory):
    """The loss scale starts too high, as it usually does in float16."""
    shutdown, model, optimizer, loader = prepared(habit, directory)
    scaler = torch.amp.GradScaler("cpu", 2.0**127)
    for batch in loader:
        optimizer.zero_grad()
        scaler.scale(100 * habit.loss(model, **batch)).backward()
        scaler.step(optimizer)
        scaler.update()
    shutdown()


def checkpointer(habit, directory):
    optimizer = habit.optimizer()
    with Checkpointer(directory, habit.network, optimizer) if directory else nullcontext() as saver:
        for _ in range(EPOCHS):
            for batch in DataLoader(habit, BATCH):
                train_on(batch, habit, habit.network, optimizer)
                if saver:
                    saver.end_step()
