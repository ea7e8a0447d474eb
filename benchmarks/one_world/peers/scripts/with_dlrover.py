"""The loop with DLRover's Flash Checkpoint, which saves to memory often and to disk rarely."""

from __future__ import annotations

import copy
import os

import torch.distributed as dist
from dlrover.trainer.torch.flash_checkpoint.ddp import DdpCheckpointer, StorageType

from benchmarks.one_world.peers.scripts.workload import STEPS, build, train_step


def main() -> None:
    dist.init_process_group("gloo")
    model, optimizer = build()
    checkpointer = DdpCheckpointer(os.path.abspath("run"))
    first = 0
    if saved := checkpointer.load_checkpoint():
        model.load_state_dict(saved["model"])
        # The optimizer would otherwise train in the memory of the saved copy.
        optimizer.load_state_dict(copy.deepcopy(saved["optimizer"]))
        first = saved["step"]
    for step in range(first, STEPS):
        train_step(model, optimizer, step)
        if (step + 1) % 3 == 0:
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step + 1}
            storage = StorageType.MEMORY if (step + 1) % 300 else StorageType.DISK
            checkpointer.save_checkpoint(step + 1, state, storage_type=storage)


if __name__ == "__main__":
    main()
