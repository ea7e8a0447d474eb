"""The loop with its own checkpoints, for torchrun and for NVRx's launcher."""

from __future__ import annotations

import os

import torch
import torch.distributed as dist

from benchmarks.one_world.peers.scripts.workload import STEPS, build, train_step


def main() -> None:
    dist.init_process_group("gloo")
    model, optimizer = build()
    first = 0
    if os.path.exists("last.pt"):
        saved = torch.load("last.pt")
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        first = saved["step"]
    for step in range(first, STEPS):
        train_step(model, optimizer, step)
        if (step + 1) % 10 == 0 and dist.get_rank() == 0:
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step + 1}
            torch.save(state, "new.pt")
            os.replace("new.pt", "last.pt")


if __name__ == "__main__":
    main()
