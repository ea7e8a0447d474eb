"""The private API of ``torch.distributed``: the default store, and the Gloo and NCCL backends."""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist


def default_store() -> dist.Store:
    return dist.distributed_c10d._get_default_store()


def gloo_options(timeout: timedelta, devices: list[Any]) -> Any:
    options = dist.ProcessGroupGloo._Options()
    options._timeout = timeout
    options._devices = devices
    return options


def nccl_options(timeout: timedelta) -> Any:
    options = dist.ProcessGroupNCCL.Options()
    options._timeout = timeout
    return options


def find_dec_pending_event_queries() -> Callable[[], object] | None:
    """Return ``at::cuda::CUDAGraph::dec_pending_event_queries``, which has no Python binding.

    In PyTorch 2.6, capturing a CUDA graph blocks until a count of pending collectives is zero. NCCL's
    watchdog normally lowers that count, and ``groups.nccl`` does so in its place.
    """
    if not torch.__version__.startswith("2.6."):
        return None
    return getattr(ctypes.CDLL(torch._C.__file__), "_ZN2at4cuda9CUDAGraph25dec_pending_event_queriesEv", None)
