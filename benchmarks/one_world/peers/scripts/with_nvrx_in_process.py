"""The loop with its own checkpoints, inside NVRx's wrapper for restarts within the process."""

# ruff: noqa: I002  # NVRx finds the parameter for its wrapper by the class in its annotation

import os
from datetime import timedelta

import torch
import torch.distributed as dist
from nvidia_resiliency_ext import inprocess

from benchmarks.one_world.peers.scripts.workload import STEPS, build, train_step

SOON = timedelta(seconds=0.1)


def main(wrapper: inprocess.CallWrapper = None) -> None:
    store = dist.PrefixStore(str(wrapper.iteration), base_store)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=world_size)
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
    base_store, rank, world_size = next(dist.rendezvous("env://"))
    restarting = inprocess.Wrapper(
        store_kwargs={"port": 29600}, monitor_thread_interval=SOON, last_call_wait=SOON
    )
    restarting(main)()
