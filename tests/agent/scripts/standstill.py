"""Trains on three ranks, and in one step of the first attempt calls the function that its argument names.

A pause lasts until the test creates the file ``go``.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
import threading
import time
from pathlib import Path

gc.disable()  # makes the imports faster

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402

from procguard.adapters.torch import Checkpointer  # noqa: E402


def pause():
    while not Path("go").exists():
        time.sleep(0.05)


def evaluation():
    if rank == 0:
        pause()


def evaluation_during_an_asynchronous_collective():
    """The flight recorder shows a cycle."""
    if rank == 0:
        work = dist.all_reduce(torch.ones(1), group=other_group, async_op=True)
        pause()
        dist.barrier()
        work.wait()
    else:
        dist.barrier()
        dist.all_reduce(torch.ones(1), group=other_group)


def evaluation_on_a_thread():
    """All main threads are blocked in a cycle."""

    def evaluate():
        evaluation()
        dist.barrier(other_group)

    if rank == 0:
        threading.Thread(target=evaluate).start()
    else:
        evaluate()
    dist.barrier()


def uneven_pipeline():
    if rank > 0:
        dist.recv(torch.ones(1), rank - 1)
    if rank == 1:
        pause()
    if rank < 2:
        dist.send(torch.ones(1), rank + 1)
    dist.barrier()


def large_collective():
    pause()
    dist.all_reduce(torch.ones(1 << 22))


def large_transfers():
    """Each rank waits for the previous one, whose send the flight recorder does not show."""
    pause()
    work = dist.isend(torch.ones(1 << 22), (rank + 1) % 3)
    dist.recv(torch.ones(1 << 22), (rank - 1) % 3)
    work.wait()


def mismatch():
    if rank == 1:
        dist.barrier()


def cycle():
    if rank == 1:
        dist.barrier(other_group)


def cycle_of_receives():
    dist.recv(torch.ones(1), (rank + 1) % 3)


def stopped_rank():
    if rank == 1:
        os.kill(os.getpid(), signal.SIGSTOP)


dist.init_process_group("gloo")
rank, other_group = dist.get_rank(), dist.new_group()
model = torch.nn.Linear(4, 4).requires_grad_(False)
with Checkpointer(None, model) as checkpointer:
    for step in range(checkpointer.step, 20):
        if step == 10 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            Path(f"pid.{rank}").write_text(f"{os.getpid()}\n{os.uname().nodename}\n")
            globals()[sys.argv[1]]()
        dist.all_reduce(gradient := torch.ones(4))
        model.bias -= gradient
        checkpointer.end_step()
        time.sleep(0.05)
dist.barrier()
dist.destroy_process_group()
