"""Fault-tolerant training of a small NumPy classifier on scikit-learn's 1,797 handwritten digits.

Start a lighthouse and any number of replicas, each in its own shell::

    procguard-lighthouse --port 29510
    PROCGUARD_LIGHTHOUSE=localhost:29510 REPLICA_GROUP_ID=0 python examples/train_digits.py
    PROCGUARD_LIGHTHOUSE=localhost:29510 REPLICA_GROUP_ID=1 python examples/train_digits.py

Kill a replica with ``kill -9`` and restart it. The others continue immediately, and the restarted replica
loads their weights. The five ProcGuard-specific parts are numbered.

SIGUSR1, which Slurm can send before the time limit, stops all replicas after the same step. SIGTERM, which
Kubernetes sends, stops only the receiving replica after its current step, with exit code 143.

With ``procguard-run --checkpoint-dir``, replicas of one rank save the model there and resume from it.

In a replica group with multiple ranks, each rank trains its own model, as in an ensemble. It averages
gradients with the same rank of the other groups, and a step is committed only if it succeeds on every rank.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import signal
import time
import zlib
from datetime import timedelta
from pathlib import Path
from typing import Any, BinaryIO

import click
import numpy as np
import numpy.typing as npt
from sklearn.datasets import load_digits

from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager
from procguard.env import TrainerSettings
from procguard.errors import ProcGuardError
from procguard.exit_codes import SIGNAL_BASE, code_for
from procguard.wire.messages import Notice

Array = npt.NDArray[np.float64]
Labels = npt.NDArray[np.int64]

BATCH = 32
HIDDEN = 48
LEARNING_RATE = 0.2
TEST_STRIDE = 5
"""Every fifth image is held out for testing."""
STOPPED_EARLY = SIGNAL_BASE + signal.SIGTERM
"""The exit code that makes a scheduler restart this replica."""
PRINT_EVERY_STEPS = 100
END_EVERY_STEPS = 50
"""After SIGUSR1, training continues until the step number is a multiple of this value.

The signal reaches the ranks at different times, but they must all stop at the same step.
"""


def train(manager: Manager, model: Model, steps: int, step_time_s: float, journal: Journal) -> None:
    data = Digits()
    rank_seed = zlib.crc32(f"{manager.replica_id()}/{os.environ.get('RANK', '0')}".encode())
    received_signals: list[int] = []
    signal.signal(signal.SIGUSR1, lambda number, frame: received_signals.append(number))
    while manager.current_step() < steps and not manager.should_stop():
        manager.start_quorum()  # 1: request a quorum in the background
        gradients = model.gradients(*data.batch(manager.current_step(), rank_seed))
        time.sleep(step_time_s)
        stop_flag = np.array([float(len(received_signals))])  # shared with all replicas by the allreduce
        manager.allreduce([*gradients.values(), stop_flag]).wait()  # 2: aborts if a peer fails
        committed = manager.should_commit()  # 3: check that the step succeeded
        if committed:
            model.apply(gradients)
        journal.step(manager, committed)
        if committed and manager.current_step() % PRINT_EVERY_STEPS == 0:
            progress = f"step {manager.current_step()}: accuracy {model.accuracy(*data.test):.3f}"
            click.echo(f"{progress}, {manager.num_participants()} replicas")
            if manager.participating_rank() == 0:
                save_checkpoint(manager, model)
        if committed and stop_flag.any() and manager.current_step() % END_EVERY_STEPS == 0:
            break
    if manager.participating_rank() == 0 or manager.current_step() >= steps:  # any replica may fail here
        save_checkpoint(manager, model)
    accuracy = model.accuracy(*data.test)
    digest = model.digest()
    journal.write("end", step=manager.current_step(), accuracy=accuracy, digest=digest)
    click.echo(f"done at step {manager.current_step()}: accuracy {accuracy:.3f}, weights {digest}")


def checkpoint_path() -> Path | None:
    directory = TrainerSettings.read(os.environ).checkpoint_dir
    return Path(directory, "digits.npz") if directory and os.environ.get("WORLD_SIZE", "1") == "1" else None


def save_checkpoint(manager: Manager, model: Model) -> None:
    if path := checkpoint_path():
        path.parent.mkdir(parents=True, exist_ok=True)
        partial = path.with_suffix(f".{zlib.crc32(manager.replica_id().encode())}.partial")
        content: dict[str, Any] = {"manager": json.dumps(manager.state_dict()), **model.weights}
        with partial.open("wb") as file:
            np.savez(file, **content)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)  # atomic, so a crash leaves the previous checkpoint


def load_checkpoint(manager: Manager, model: Model) -> None:
    if (path := checkpoint_path()) and path.exists():
        with np.load(path) as saved:
            model.load({name: saved[name] for name in model.weights})
            manager.load_state_dict(json.loads(saved["manager"].item()))


class Digits:
    def __init__(self) -> None:
        pixels, digits = load_digits(return_X_y=True)
        is_test = np.arange(len(digits)) % TEST_STRIDE == 0
        self.train: tuple[Array, Labels] = (pixels[~is_test] / 16, digits[~is_test])
        self.test: tuple[Array, Labels] = (pixels[is_test] / 16, digits[is_test])

    def batch(self, step: int, rank_seed: int) -> tuple[Array, Labels]:
        """Return a random batch that is determined by ``step`` and ``rank_seed``."""
        pixels, digits = self.train
        chosen = np.random.default_rng((step, rank_seed)).choice(len(digits), BATCH, replace=False)
        return pixels[chosen], digits[chosen]


class Model:
    """64 pixels -> hidden layer -> 10 digits, with manual backpropagation."""

    def __init__(self, seed: int | None) -> None:
        rng = np.random.default_rng(seed)
        self.weights: dict[str, Array] = {
            "w1": rng.normal(0, 0.15, (64, HIDDEN)),
            "b1": np.zeros(HIDDEN),
            "w2": rng.normal(0, 0.15, (HIDDEN, 10)),
            "b2": np.zeros(10),
        }

    def forward(self, pixels: Array) -> tuple[Array, Array]:
        w = self.weights
        hidden = np.maximum(pixels @ w["w1"] + w["b1"], 0)
        scores = hidden @ w["w2"] + w["b2"]
        odds = np.exp(scores - scores.max(axis=1, keepdims=True))
        return hidden, odds / odds.sum(axis=1, keepdims=True)

    def gradients(self, pixels: Array, digits: Labels) -> dict[str, Array]:
        hidden, error = self.forward(pixels)
        error[np.arange(len(digits)), digits] -= 1
        error /= len(digits)
        back = (error @ self.weights["w2"].T) * (hidden > 0)
        return {
            "w1": pixels.T @ back,
            "b1": back.sum(axis=0),
            "w2": hidden.T @ error,
            "b2": error.sum(axis=0),
        }

    def apply(self, gradients: dict[str, Array]) -> None:
        for name, gradient in gradients.items():
            self.weights[name] -= LEARNING_RATE * gradient

    def accuracy(self, pixels: Array, digits: Labels) -> float:
        return float((self.forward(pixels)[1].argmax(axis=1) == digits).mean())

    def digest(self) -> str:
        """Return a hash of the weights."""
        content = b"".join(self.weights[name].tobytes() for name in sorted(self.weights))
        return hashlib.sha256(content).hexdigest()[:16]

    def load(self, weights: dict[str, Array]) -> None:
        self.weights = {name: np.array(weight) for name, weight in weights.items()}


class Journal:
    """Records events as JSON lines. ``at`` is monotonic time in seconds."""

    def __init__(self, file: BinaryIO | None) -> None:
        self._file = file

    def write(self, event: str, **facts: Any) -> None:
        if self._file:
            self._file.write(json.dumps({"at": time.monotonic(), "event": event, **facts}).encode() + b"\n")
            self._file.flush()  # the entry must survive SIGKILL

    def step(self, manager: Manager, committed: bool) -> None:
        quorum = manager.state_dict()["committed_in"]
        self.write("step", step=manager.current_step(), committed=committed, quorum=quorum)

    def record_failure(self, notice: Notice) -> None:
        self.write("told", replica_id=notice.replica_id, cause=str(notice.cause), left=notice.left)


@click.command()
@click.option("--steps", default=2000, show_default=True, help="Number of training steps.")
@click.option(
    "--step-time-ms",
    type=click.IntRange(min=0),
    default=10,
    show_default=True,
    help="Sleep per step, to simulate a larger model.",
)
@click.option("--min-replicas", default=1, show_default=True, help="Replicas required to commit a step.")
@click.option(
    "--timeout",
    type=click.IntRange(1, 1_000_000),
    default=60,
    show_default=True,
    help="Collective timeout in seconds.",
)
@click.option(
    "--seed", type=click.IntRange(min=0), help="Seed of the initial weights, which replicas synchronize."
)
@click.option("--journal", type=click.File("ab"), help="Write events to this file as JSON lines.")
def main(
    *,
    steps: int,
    step_time_ms: int,
    min_replicas: int,
    timeout: int,
    seed: int | None,
    journal: BinaryIO | None,
) -> None:
    """Train a classifier of handwritten digits together with the other replicas."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    model = Model(seed)
    diary = Journal(journal)
    try:
        manager = Manager(  # 4: join the job, with callbacks that load and return the weights
            pg=RingProcessGroup(),
            load_state_dict=model.load,
            state_dict=lambda: model.weights,
            min_replica_size=min_replicas,
            timeout=timedelta(seconds=timeout),
            stop_signals=["SIGTERM"],
        )
        manager.on_failure(diary.record_failure)
        load_checkpoint(manager, model)
        train(manager, model, steps, step_time_ms / 1000, diary)
        manager.shutdown()  # 5: leave the job gracefully
        if manager.should_stop() and manager.current_step() < steps:
            raise SystemExit(STOPPED_EARLY)
    except ProcGuardError as error:
        click.echo(f"Error: {error}", err=True)
        raise SystemExit(code_for(error)) from None


if __name__ == "__main__":
    main()
