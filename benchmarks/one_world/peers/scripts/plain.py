"""The loop without any saves."""

from __future__ import annotations

import torch.distributed as dist

from benchmarks.one_world.peers.scripts.workload import STEPS, build, train_step


def main() -> None:
    dist.init_process_group("gloo")
    model, optimizer = build()
    for step in range(STEPS):
        train_step(model, optimizer, step)


if __name__ == "__main__":
    main()
