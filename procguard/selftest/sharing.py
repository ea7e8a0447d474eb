"""Lets two workers use NCCL on one GPU, and tests whether NCCL allows that."""

from __future__ import annotations

import os

import torch
import torch.distributed as dist


def pose_as_own_host(worker: int) -> None:
    """NCCL rejects two ranks on one GPU, unless it takes them for different hosts. They then use sockets."""
    os.environ["NCCL_HOSTID"] = f"procguard-selftest-{worker}"
    os.environ["NCCL_SOCKET_IFNAME"] = "lo"
    os.environ["NCCL_NET"] = "Socket"  # a cluster's own transport may not connect a host with itself


def try_all_reduce() -> None:
    """Raise an error unless the workers can sum a tensor on the first GPU."""
    pose_as_own_host(int(os.environ["RANK"]))
    torch.cuda.set_device(0)
    dist.init_process_group("nccl")
    total = torch.ones(1, device="cuda")
    dist.all_reduce(total)
    if total.item() != dist.get_world_size():
        raise RuntimeError(f"NCCL's sum of {dist.get_world_size()} ones is {total.item()}")
    dist.destroy_process_group()
