"""The digits example with checkpoints on disk, as in a long run, using ProcGuard or torchft.

Once the file at ``stuck_path`` exists, it hangs before its next forward pass, like a loop that waits for
data.
"""

from __future__ import annotations

import logging
import os
import threading
from datetime import timedelta
from pathlib import Path
from typing import Any

import click
import torch

from benchmarks.loops.journal import Journal, JournaledOptimizer, stuck_path
from benchmarks.loops.trainer import STEPS
from examples.train_with_dataloader import Training, digits, join, train

SAVE_EVERY_STEPS = 100

Parts = tuple[Any, Any, Any]
"""The Manager, the wrapped model and the wrapped optimizer."""


def procguard(training: Training) -> Parts:
    from procguard.adapters.torch import DistributedDataParallel, Optimizer

    manager = join(training)
    optimizer = Optimizer(manager, training.adamw, training.schedule)
    return manager, DistributedDataParallel(manager, training.model), optimizer


def torchft(training: Training) -> Parts:
    from torch.distributed import TCPStore
    from torchft import DistributedDataParallel, Manager, ProcessGroupGloo

    collective_timeout = timedelta(seconds=float(os.environ["TORCHFT_TIMEOUT_SEC"]))

    from benchmarks.loops.torchft_trainer import CommittingOptimizer

    store = TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=collective_timeout),
        load_state_dict=training.load_state_dict,
        state_dict=training.state_dict,
        min_replica_size=1,
        replica_id=os.environ["REPLICA_GROUP_ID"],
        rank=0,
        world_size=1,
        store_addr="localhost",
        store_port=store.port,
    )
    manager.store = store  # keeps the store alive as long as the Manager
    return manager, DistributedDataParallel(manager, training.model), CommittingOptimizer(manager, training)


LIBRARIES = {"procguard": procguard, "torchft": torchft}


class CheckpointingOptimizer(JournaledOptimizer):
    """Resumes from the last checkpoint, and lets one replica write a new one periodically."""

    def __init__(self, optimizer: Any, manager: Any, directory: Path, training: Training) -> None:
        super().__init__(optimizer, manager, Journal(directory), training.digest)
        self._path, self._training = directory / "checkpoint.pt", training
        self._stuck = stuck_path(directory, int(os.environ["REPLICA_GROUP_ID"]))
        if self._path.exists():
            saved = torch.load(self._path)
            training.load_state_dict(saved["training"])
            training.schedule.load_state_dict(saved["schedule"])
            manager.load_state_dict(saved["manager"])

    def zero_grad(self) -> None:
        super().zero_grad()
        if self._stuck.exists():
            threading.Event().wait()

    def step(self) -> bool:
        committed = super().step()
        is_due = self._manager.current_step() % SAVE_EVERY_STEPS == 0
        if committed and is_due and self._manager.participating_rank() == 0:
            self._save()
        return committed

    def _save(self) -> None:
        state = {
            "training": self._training.state_dict(),
            "schedule": self._training.schedule.state_dict(),
            "manager": self._manager.state_dict(),
        }
        unfinished = self._path.with_suffix(".new")
        torch.save(state, unfinished)
        unfinished.replace(self._path)


@click.command()
@click.argument("library", type=click.Choice(list(LIBRARIES)))
@click.argument("directory", type=click.Path(path_type=Path))
@click.argument("step_time_s", type=float)
def main(library: str, directory: Path, step_time_s: float) -> None:
    """Train as one replica until killed."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    torch.set_num_threads(1)
    training = Training(STEPS)
    manager, model, optimizer = LIBRARIES[library](training)
    saved = CheckpointingOptimizer(optimizer, manager, directory, training)
    train(manager, model, saved, digits(workers=0), STEPS, step_time_s)


if __name__ == "__main__":
    main()
