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
from procguard.system.cuda.threads import in_stream  # noqa: E402
from tests.harness.devices import BACKEND, DEVICE, ON_GPU, occupy_until, select_device  # noqa: E402


def ones(size):
    return torch.ones(size, device=DEVICE)


def pause():
    while not Path("go").exists():
        time.sleep(0.05)


def evaluation():
    if rank == 0:
        pause()


def long_kernel():
    if ON_GPU:
        occupy_until(Path("go"))
        ones(1).item()
    else:
        pause()


def long_kernel_on_one_rank():
    if rank == 0:
        long_kernel()
    dist.all_reduce(metric := ones(1))
    metric.item()


def long_kernel_during_an_asynchronous_collective():
    evaluation_during_an_asynchronous_collective(long_kernel)


def event_before_a_collective():
    """Rank 0 waits for a long kernel, and not for the collective that it has queued behind it."""
    hosts = dist.new_group(backend="gloo")
    metric = ones(1)
    if rank == 0:
        occupy_until(Path("go"))
        event = torch.cuda.current_stream().record_event()
        dist.all_reduce(metric)
        event.synchronize()
        dist.barrier(hosts)
    else:
        dist.barrier(hosts)
        dist.all_reduce(metric)


def native_call_on_the_line_of_a_wait():
    if rank == 0:
        work = dist.all_reduce(ones(1), group=other_group, async_op=True)
        _ = time.sleep(30), dist.barrier(), work.wait()
    else:
        dist.barrier()
        dist.all_reduce(ones(1), group=other_group)


def evaluation_during_an_asynchronous_collective(evaluate=pause):
    """The flight recorder shows a cycle."""
    if rank == 0:
        work = dist.all_reduce(ones(1), group=other_group, async_op=True)
        evaluate()
        dist.barrier()
        work.wait()
    else:
        dist.barrier()
        dist.all_reduce(ones(1), group=other_group)


def evaluation_on_a_thread():
    """All main threads are blocked in a cycle."""

    def evaluate():
        select_device()
        evaluation()
        # In the default stream, this barrier would be queued behind the main thread's. The audit of
        # graph captures covers the script's threads too, so this one follows ProcGuard's rule.
        with in_stream(torch.cuda.Stream() if ON_GPU else None):
            dist.barrier(other_group)

    if rank == 0:
        threading.Thread(target=evaluate).start()
    else:
        evaluate()
    dist.barrier()


def uneven_pipeline():
    if rank > 0:
        dist.recv(ones(1), rank - 1)
    if rank == 1:
        pause()
    if rank < 2:
        dist.send(ones(1), rank + 1)
    dist.barrier()


def large_collective():
    pause()
    dist.all_reduce(ones(1 << 22))


def large_transfers():
    """Each rank waits for the previous one, whose send the flight recorder does not show."""
    pause()
    work = dist.isend(ones(1 << 22), (rank + 1) % 3)
    dist.recv(ones(1 << 22), (rank - 1) % 3)
    work.wait()


def mismatch():
    if rank == 1:
        dist.barrier()


def metric_on_one_rank():
    """Under NCCL, the call returns, and the rank then waits for its GPU."""
    if rank == 1:
        dist.all_reduce(metric := ones(1))
        metric.item()
    dist.barrier(other_group)


def cycle_in_a_first_collective():
    if rank == 1:
        dist.barrier(unused_group)


def cycle():
    if rank == 1:
        dist.barrier(other_group)


def cycle_of_receives():
    dist.recv(ones(1), (rank + 1) % 3)


def cycle_of_receives_between_connected_ranks():
    for sender, receiver in ((1, 0), (2, 1), (0, 2)):
        if rank == sender:
            dist.send(ones(1), receiver)
        elif rank == receiver:
            dist.recv(ones(1), sender)
    cycle_of_receives()


def stopped_rank():
    if rank == 1:
        os.kill(os.getpid(), signal.SIGSTOP)


select_device()
dist.init_process_group(BACKEND)
rank, other_group = dist.get_rank(), dist.new_group()
unused_group = dist.new_group()
dist.barrier(other_group)  # NCCL connects in the first collective, which blocks even if it is asynchronous
model = torch.nn.Linear(4, 4, device=DEVICE).requires_grad_(False)
with Checkpointer(None, model) as checkpointer:
    for step in range(checkpointer.step, 20):
        if step == 10 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            Path(f"pid.{rank}").write_text(f"{os.getpid()}\n{os.uname().nodename}\n")
            globals()[sys.argv[1]]()
        dist.all_reduce(gradient := ones(4))
        model.bias -= gradient
        checkpointer.end_step()
        time.sleep(0.05)
dist.barrier()
dist.destroy_process_group()
