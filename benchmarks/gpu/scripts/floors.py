"""Times what any restart needs, with plain PyTorch and a state of the model's size. It ends with a kill."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from benchmarks.gpu import timeline
from benchmarks.gpu.plan import FIGURES, Plan

PIECE_BYTES = 2**28
"""A power of two, because PyTorch rounds each pinned allocation up to one."""
COPIES = 3
TO_HOST, FROM_HOST = "copy to pinned memory", "copy from pinned memory"


def main(plan: Plan) -> None:
    timeline.record(".", timeline.START)
    device = plan.workload.device
    is_on_gpu = device == "cuda"

    @contextmanager
    def timed(name: str) -> Iterator[None]:
        began_at = time.perf_counter()
        yield
        if is_on_gpu and torch.cuda.is_initialized():
            torch.cuda.synchronize()
        timeline.record(".", FIGURES, detail=json.dumps({name: time.perf_counter() - began_at}))

    def copy(name: str, sources: Sequence[Any], targets: Sequence[Any]) -> None:
        for _ in range(COPIES):
            with timed(name):
                for source, target in zip(sources, targets, strict=True):
                    target.copy_(source, non_blocking=True)

    with timed("import PyTorch"):
        import torch
    with timed("create a context"):
        torch.ones(1, device=device)
    total = plan.workload.state_bytes
    sizes = [min(PIECE_BYTES, total - start) for start in range(0, total, PIECE_BYTES)]
    with timed("allocate the state"):
        state = [torch.ones(size, dtype=torch.uint8, device=device) for size in sizes]
    with timed("allocate pinned memory"):
        pinned = [torch.empty(size, dtype=torch.uint8, pin_memory=is_on_gpu) for size in sizes]
    copy(TO_HOST, state, pinned)
    copy(FROM_HOST, pinned, state)
    # One piece stands for all, because filling that much memory would take longer than the copies.
    pageable = torch.ones(sizes[0], dtype=torch.uint8)
    copy("copy from pageable memory", [pageable[:size] for size in sizes], state)
    with timed(f"write {sizes[0] / 2**20:.3g} MiB to disk"), open("piece", "wb") as file:
        file.write(pageable.numpy().data)
        file.flush()
        os.fsync(file.fileno())
    timeline.record(".", timeline.FAULT, detail=timeline.KILL)
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    main(Plan.decode(sys.argv[1]))
