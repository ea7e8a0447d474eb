"""Measures one save method in a training loop, for ``benchmarks.checkpoint``: ``METHOD SIZE SAVES``.

SIZE is the state's megabytes, or the number of parameters for the method with tiny layers.

Blocked time is the time in the save call plus the wait before ``optimizer.step()``. CPU time covers the whole
process, except the training thread's forward and backward pass. For PyTorch's methods it includes the write
to disk, without which their copy does not survive a crash.
"""

from __future__ import annotations

import json
import os
import resource
import shutil
import sys
import tempfile
import time
import warnings
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import psutil
import torch
import torch.distributed.checkpoint as dcp
from torch import nn

from benchmarks.checkpoint import DCP, FULL, LORA, SNAPSHOT, TINY, TUNED
from procguard.adapters.torch import Checkpointer
from procguard.snapshots.keeper import SnapshotKeeper

WIDTH, BATCH, WARM_UP = 912, 64, 2
LORA_RANK, TINY_WIDTH = 8, 32
LAYER_MEGABYTES = 10
"""The weights and both moments of one layer."""

Wait = Callable[[], object]


class LoraLinear(nn.Linear):  # type: ignore[misc]  # PyTorch is untyped here
    """A frozen layer with a trainable low-rank update."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__(inputs, outputs)
        self.requires_grad_(False)
        self.down = nn.Parameter(torch.randn(LORA_RANK, inputs) / inputs)
        self.up = nn.Parameter(torch.zeros(outputs, LORA_RANK))

    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        return super().forward(batch) + batch @ self.down.T @ self.up.T


class Loop:
    def __init__(self, layers: list[nn.Linear], directory: Path) -> None:
        self.directory, self.model = directory, nn.Sequential(*layers)
        trained = [each for each in self.model.parameters() if each.requires_grad]
        self.optimizer = torch.optim.AdamW(trained, fused=True)
        for _ in range(WARM_UP):
            self.backward()
            self.optimizer.step()

    def backward(self) -> None:
        self.optimizer.zero_grad(set_to_none=False)
        self.model(torch.ones(BATCH, self.model[0].in_features)).square().mean().backward()

    def state(self) -> dict[str, Any]:
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def measure(self, saves: int, save: Callable[[], tuple[Wait, Wait]]) -> dict[str, list[float]]:
        """Time ``save``, which returns two wait functions: for the tensor copy, and for the whole save."""
        blocked, cpu = [], []
        for _ in range(WARM_UP + saves):
            began_cpu, began = time.process_time(), time.perf_counter()
            await_copy, await_end = save()
            save_s, computing_since = time.perf_counter() - began, time.thread_time()
            self.backward()
            compute_s, began = time.thread_time() - computing_since, time.perf_counter()
            await_copy()
            blocked.append(1000 * (save_s + time.perf_counter() - began))
            await_end()
            cpu.append(1000 * (time.process_time() - began_cpu - compute_s))
            self.optimizer.step()
            shutil.rmtree(self.directory / "old", ignore_errors=True)
            with suppress(FileNotFoundError):
                (self.directory / "new").rename(self.directory / "old")
        return {"blocked": blocked[WARM_UP:], "CPU time": cpu[WARM_UP:]}


def nothing() -> None:
    """A blocking save leaves nothing to wait for."""


def timed(function: Callable[[], object]) -> float:
    began = time.perf_counter()
    function()
    return 1000 * (time.perf_counter() - began)


def with_pytorch(method: str, loop: Loop, saves: int) -> dict[str, list[float]]:
    path = loop.directory / "new"

    def save() -> tuple[Wait, Wait]:
        if method == TUNED:
            response = dcp.async_save(loop.state(), checkpoint_id=path, async_stager=stager)
            return response.staging_completion.result, response.upload_completion.result
        if method == DCP:
            dcp.save(loop.state(), checkpoint_id=path)
        else:
            path.mkdir()
            with (path / "state.pt").open("wb") as file:
                torch.save(loop.state(), file)
                os.fsync(file.fileno())
        return nothing, nothing

    stager = tuned_stager() if method == TUNED else None
    samples = loop.measure(saves, save)
    if stager is not None:
        stager.close()
    if method == DCP:
        old = loop.directory / "old"
        samples["restore"] = [timed(lambda: dcp.load(loop.state(), checkpoint_id=old)) for _ in range(saves)]
    return samples


def tuned_stager() -> Any:
    """Return a stager that copies tensors on a thread, into reused buffers."""
    from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions  # since PyTorch 2.9

    return DefaultStager(
        StagingOptions(
            use_pinned_memory=False,
            use_shared_memory=False,
            use_async_staging=True,
            use_non_blocking_copy=False,
        )
    )


def with_snapshots(loop: Loop, saves: int, restores: int) -> dict[str, list[float]]:
    def resume() -> Checkpointer:
        return Checkpointer(loop.directory, loop.model, loop.optimizer, snapshot_every=1, snapshot_buffers=2)

    def crash(checkpointer: Checkpointer) -> None:
        checkpointer.__exit__(RuntimeError, RuntimeError(), None)

    def save() -> tuple[Wait, Wait]:
        checkpointer.end_step()
        return checkpointer.wait, nothing

    with closing(SnapshotKeeper()) as keeper:
        os.environ.update(keeper.environment)
        checkpointer = resume()
        samples = loop.measure(saves, save)
        for name, end in (("restore", crash), ("restore from disk", Checkpointer.close)):
            for _ in range(restores):
                end(checkpointer)
                began = time.perf_counter()
                checkpointer = resume()
                samples.setdefault(name, []).append(1000 * (time.perf_counter() - began))
                if end is crash:  # otherwise the snapshot would be suspected of causing the crashes
                    checkpointer.end_step()
        checkpointer.end_step()
        checkpointer.close()
    return samples


def layers_of(method: str, size: int) -> list[nn.Linear]:
    if method == TINY:
        return [nn.Linear(TINY_WIDTH, TINY_WIDTH) for _ in range(size // 2)]
    layer = LoraLinear if method == LORA else nn.Linear
    return [layer(WIDTH, WIDTH) for _ in range(size // LAYER_MEGABYTES)]


def main(method: str, size: int, saves: int) -> None:
    warnings.simplefilter("ignore")  # DCP warns about running in one process
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    with tempfile.TemporaryDirectory() as name:
        loop = Loop(layers_of(method, size), Path(name))
        state_bytes, before = (
            3 * sum(each.nbytes for each in loop.model.parameters()),
            psutil.Process().memory_info().rss,
        )
        if method in (SNAPSHOT, FULL, LORA, TINY):
            samples = with_snapshots(loop, saves, restores=saves if method == SNAPSHOT else 0)
        else:
            samples = with_pytorch(method, loop, saves)
        added = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
        sys.stdout.write(json.dumps({"ms": samples, "memory": added / state_bytes}))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
