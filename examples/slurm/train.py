"""Train a linear model on handwritten digits, with one replica per Slurm node.

Submit it with ``train.sbatch``. It saves before the time limit, and resumes when the job is requeued.
"""

from __future__ import annotations

import argparse
import hashlib
import os
from pathlib import Path

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from procguard.adapters.torch import prepare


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
    pixels, digits = load_digits(return_X_y=True)
    data = TensorDataset(torch.tensor(pixels / 16, dtype=torch.float32), torch.tensor(digits))
    linear = nn.Linear(64, 10)
    checkpoints = os.environ.get("PROCGUARD_CHECKPOINT_DIR") or options.folder / "checkpoints"
    manager, model, optimizer, loader = prepare(
        linear,
        torch.optim.SGD(linear.parameters(), lr=0.5),
        DataLoader(data, batch_size=64, shuffle=True),
        checkpoint_dir=checkpoints,  # resumes, and saves on Slurm's SIGUSR1 or SIGTERM
        stop_scope=options.stop_scope,  # with "job", all replicas stop after the same step
    )
    if manager.current_step() < options.steps:
        (options.folder / "finished").unlink(missing_ok=True)  # left by a run with fewer steps
    print(f"replica {manager.replica_id()} begins after step {manager.current_step()}", flush=True)

    lost = 0
    while manager.current_step() < options.steps and not manager.should_stop():
        images, labels = loader.take()
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(images), labels)
        loss.backward()
        if not optimizer.step():
            lost += 1
        elif manager.current_step() % 100 == 0 and manager.participating_rank() == 0:
            replicas = manager.num_participants()
            print(f"step {manager.current_step()}: loss {loss.item():.3f}, {replicas} replicas", flush=True)

    weights = hashlib.sha256(linear.weight.detach().numpy().tobytes()).hexdigest()[:8]
    step = manager.current_step()
    print(
        f"replica {manager.replica_id()} ends after step {step}, {lost} lost, weights {weights}", flush=True
    )
    try:
        manager.shutdown()  # writes the final checkpoint, and exits with 143 after a stop
    except SystemExit:
        (options.folder / "stopped").touch()  # these two files notify the batch script
        raise
    (options.folder / "finished").touch()


if __name__ == "__main__":
    main()
