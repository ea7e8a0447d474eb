"""Runs ``examples/train_with_dataloader.py`` with a journal, and with flags for common ways to fork.

It imports the example's code, so that the example itself is measured.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from pathlib import Path

import click
import torch

from benchmarks.loops.journal import Journal, JournaledOptimizer
from examples.train_with_dataloader import Training, digits, join, train
from procguard.adapters.torch import DistributedDataParallel, Optimizer

STEPS = 1_000_000
"""Never reached, because the benchmark kills the trainers."""
STEP_TIME_S = 0.01
FORK_EVERY_S = 0.05
CHILD_LIFETIME_S = 1.0


def fork_continuously(journal: Journal) -> None:
    """Keep forking children that live for a second. Each inherits all file descriptors of this process."""
    children: list[int] = []
    while True:
        began = time.monotonic()
        pid = os.fork()
        if pid == 0:
            time.sleep(CHILD_LIFETIME_S)
            os._exit(0)
        journal.write("fork", ms=(time.monotonic() - began) * 1000)
        children.append(pid)
        children = [child for child in children if os.waitpid(child, os.WNOHANG) == (0, 0)]
        time.sleep(FORK_EVERY_S)


@click.command()
@click.option("--journal", type=click.Path(path_type=Path), required=True, help="Journal directory.")
@click.option("--workers", default=2, show_default=True, help="DataLoader workers.")
@click.option("--start-method", type=click.Choice(["fork", "spawn", "forkserver"]), help="For the workers.")
@click.option("--loader-first", is_flag=True, help="Start the workers before creating the Manager.")
@click.option("--forking-thread", is_flag=True, help="Run a thread that forks continuously.")
def main(
    *, journal: Path, workers: int, start_method: str | None, loader_first: bool, forking_thread: bool
) -> None:
    """Train as one replica until killed."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    torch.set_num_threads(1)
    writer = Journal(journal)
    if forking_thread:
        threading.Thread(target=fork_continuously, args=(writer,), daemon=True).start()
    training, loader = Training(STEPS), digits(workers, start_method)
    if loader_first:
        iter(loader)  # starts the persistent workers that the training loop will use
    manager = join(training)
    manager.on_failure(writer.on_failure)
    model = DistributedDataParallel(manager, training.model)
    optimizer = JournaledOptimizer(
        Optimizer(manager, training.adamw, training.schedule), manager, writer, training.digest
    )
    train(manager, model, optimizer, loader, STEPS, STEP_TIME_S)


if __name__ == "__main__":
    main()
