"""The digits example with torchft's own Manager, DDP and Optimizer.

Run it with ``python -m procguard.adapters.torchft``.
"""

from __future__ import annotations

import logging
import os
import re
from datetime import timedelta
from pathlib import Path

import click
import torch
from torchft import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo

from benchmarks.loops.journal import Journal, JournaledOptimizer
from benchmarks.loops.trainer import STEP_TIME_S, STEPS
from examples.train_with_dataloader import Training, digits, train

TIMEOUT = timedelta(seconds=60)


class NotificationHandler(logging.Handler):
    """Records failure notifications from ProcGuard's log, because torchft's Manager has no ``on_failure``."""

    PATTERN = re.compile(r"Peer \w+ received: replica (\w+):\S+, (.+) \(incarnation (\d+)\.(\d+)\)")

    def __init__(self, journal: Journal) -> None:
        super().__init__()
        self._journal = journal

    def emit(self, record: logging.LogRecord) -> None:
        if found := self.PATTERN.match(record.getMessage()):
            replica_id, cause, *incarnation = found.groups()
            self._journal.write(
                "notified", replica_id=replica_id, incarnation=[*map(int, incarnation)], cause=cause
            )


class CommittingOptimizer(Optimizer):
    """torchft's optimizer with a scheduler. A step has committed if the Manager is ahead of the scheduler."""

    def __init__(self, manager: Manager, training: Training) -> None:
        super().__init__(manager, training.adamw)
        self._schedule = schedule = training.schedule
        manager.register_state_dict_fn("schedule", schedule.load_state_dict, schedule.state_dict)

    def step(self) -> bool:
        super().step()
        committed = bool(self._schedule.last_epoch < self.manager.current_step())
        if committed:
            self._schedule.step()
        return committed


@click.command()
@click.option("--journal", type=click.Path(path_type=Path), required=True, help="Journal directory.")
@click.option("--workers", default=2, show_default=True, help="DataLoader workers.")
def main(*, journal: Path, workers: int) -> None:
    """Train as one replica until killed."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    torch.set_num_threads(1)
    writer = Journal(journal)
    training = Training(STEPS)
    logging.getLogger("procguard").addHandler(NotificationHandler(writer))
    manager = Manager(
        pg=ProcessGroupGloo(timeout=TIMEOUT),
        min_replica_size=1,
        load_state_dict=training.load_state_dict,
        state_dict=training.state_dict,
        replica_id=os.environ["REPLICA_GROUP_ID"],
        timeout=TIMEOUT,
    )
    model = DistributedDataParallel(manager, training.model)
    optimizer = JournaledOptimizer(CommittingOptimizer(manager, training), manager, writer, training.digest)
    train(manager, model, optimizer, digits(workers), STEPS, STEP_TIME_S)


if __name__ == "__main__":
    main()
