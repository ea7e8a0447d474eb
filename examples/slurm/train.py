"""Train a linear NumPy model on handwritten digits, with one replica per Slurm node.

Submit it with ``train.sbatch``. The numbered parts resume from a checkpoint and stop gracefully before the
time limit.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
from pathlib import Path

import numpy as np
import numpy.typing as npt
from sklearn.datasets import load_digits

from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager

BATCH, LEARNING_RATE = 64, 0.5
CHECKPOINT_EVERY = 100

pixels, digits = load_digits(return_X_y=True)
pixels = pixels / 16
weights: npt.NDArray[np.float64] = np.zeros((64, 10))


def gradient(pixels: npt.NDArray[np.float64], digits: npt.NDArray[np.int64]) -> npt.NDArray[np.float64]:
    """Return the cross-entropy gradient at the current weights."""
    odds = np.exp(pixels @ weights)
    odds /= odds.sum(axis=1, keepdims=True)
    odds[np.arange(len(digits)), digits] -= 1
    return np.asarray(pixels.T @ odds / len(digits))


def load(state: npt.NDArray[np.float64]) -> None:
    weights[:] = state


def save(manager: Manager, checkpoint: Path) -> None:
    partial = f"{checkpoint}.{manager.replica_id()}"  # two replicas may write during shutdown
    with open(partial, "wb") as file:
        np.savez(file, weights=weights, manager=json.dumps(manager.state_dict()))
    os.replace(partial, checkpoint)  # atomic, even if this replica crashes


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--folder", type=Path, default=Path(), help="directory shared by all nodes")
    parser.add_argument(
        "--stop-scope",
        choices=["job", "group"],
        default="job",
        help="use 'group' if each replica is a separate Slurm job",
    )
    options = parser.parse_args()
    checkpoint = options.folder / "checkpoint.npz"
    manager = Manager(
        pg=RingProcessGroup(),
        load_state_dict=load,
        state_dict=lambda: weights,
        min_replica_size=1,
        stop_signals=["SIGUSR1"],  # 1: Slurm sends this before it reclaims the nodes
        stop_scope=options.stop_scope,  # with "job", all replicas stop after the same step
    )
    if checkpoint.exists():  # 2: resume from an earlier run
        with np.load(checkpoint) as saved:
            load(saved["weights"])
            manager.load_state_dict(json.loads(str(saved["manager"])))
    if manager.current_step() < options.steps:
        (options.folder / "finished").unlink(missing_ok=True)  # left by a run with fewer steps
    print(f"replica {manager.replica_id()} begins after step {manager.current_step()}", flush=True)
    random, lost = np.random.default_rng(), 0
    while manager.current_step() < options.steps and not manager.should_stop():  # 3
        manager.start_quorum()
        chosen = random.choice(len(digits), BATCH)
        average = gradient(pixels[chosen], digits[chosen])
        manager.allreduce(average).wait()
        if not manager.should_commit():
            lost += 1
            continue
        load(weights - LEARNING_RATE * average)
        if manager.current_step() % CHECKPOINT_EVERY == 0 and manager.participating_rank() == 0:
            accuracy = ((pixels @ weights).argmax(axis=1) == digits).mean()
            replicas = manager.num_participants()
            print(f"step {manager.current_step()}: accuracy {accuracy:.3f}, {replicas} replicas", flush=True)
            save(manager, checkpoint)
    if manager.participating_rank() == 0:  # 4: save a final checkpoint
        save(manager, checkpoint)
    is_finished = manager.current_step() >= options.steps
    (options.folder / ("finished" if is_finished else "stopped")).touch()  # 5: notify the batch script
    alike = hashlib.sha256(weights.tobytes()).hexdigest()[:8]
    step = manager.current_step()
    print(f"replica {manager.replica_id()} ends after step {step}, {lost} lost, weights {alike}", flush=True)
    manager.shutdown()


if __name__ == "__main__":
    main()
