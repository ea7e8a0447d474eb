"""The loop with a ``Checkpointer`` and its default settings."""

from __future__ import annotations

import torch.distributed as dist

from benchmarks.one_world.peers.scripts.workload import STEPS, build, train_step
from procguard import Checkpointer


def main() -> None:
    dist.init_process_group("gloo")
    model, optimizer = build()
    with Checkpointer(None, model, optimizer) as checkpointer:
        for step in range(checkpointer.step, STEPS):
            train_step(model, optimizer, step)
            checkpointer.end_step()


if __name__ == "__main__":
    main()
