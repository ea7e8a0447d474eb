"""What each script calls to record its timeline and its result, and to inject its fault."""

from __future__ import annotations

import faulthandler
import hashlib
import multiprocessing
import os
from functools import cache

import torch

from benchmarks.gpu import timeline
from tests.gpu.outcome import STACK_SIGNAL, WorkerResult
from tests.gpu.plan import IMPORTED, STEPS
from tests.gpu.scripts import injection
from tests.gpu.scripts.this_worker import DIRECTORY, PLAN, WORKER, record
from tests.harness.devices import ON_GPU, select_device

_checksums = {}
_optimizer_devices = []


def set_up():
    """Call this after the script's imports."""
    stacks = os.open(DIRECTORY / f"stacks-{WORKER}.txt", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    faulthandler.register(STACK_SIGNAL, stacks)
    record(IMPORTED)
    injection.check_that_stuck_workers_are_gone()
    multiprocessing.set_start_method("fork", force=True)  # any other method would run the script again
    select_device()
    torch.use_deterministic_algorithms(not PLAN.has("noisy"))


def before_loading():
    record(timeline.SETUP)


@cache
def _record_first_step():
    record(timeline.LOADED)


def before_step(step):
    _record_first_step()
    injection.inject_if_due(step)


def after_step(step, model, optimizer):
    # A rehearsal would take these records for state that the script has lost.
    if not PLAN.has("noisy"):
        _keep_checksum(step, model)
        if step == STEPS:  # Lightning moves the optimizer to the CPU afterward
            _keep_devices(optimizer)
    record(timeline.STEP, step=step)


def _keep_checksum(step, model):
    """The checksum stays on the device until the end, because reading it would hide races with the host."""
    weight = [weight for weight in model.parameters() if weight.requires_grad][-1].detach()
    shard = weight.to_local() if hasattr(weight, "to_local") else weight
    _checksums[step] = shard.sum(dtype=torch.float64)


def _keep_devices(optimizer):
    places = {
        f"{name} on {value.device.type}"
        for state in optimizer.state.values()
        for name, value in state.items()
        if torch.is_tensor(value)
    }
    _optimizer_devices[:] = sorted(places)


def finish(tensors, changes=()):
    """Write this worker's result. All ranks must call this, because it gathers sharded tensors."""
    peak_bytes = torch.cuda.max_memory_allocated() if ON_GPU else 0
    segments = torch.cuda.memory_snapshot() if ON_GPU else []
    digest = hashlib.sha256()
    is_finite = True
    for tensor in tensors:
        whole = (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).detach().cpu()
        digest.update(whole.contiguous().reshape(-1).view(torch.uint8).numpy().tobytes())
        is_finite &= bool(whole.isfinite().all())
    result = WorkerResult(
        weights=digest.hexdigest()[:16],
        is_finite=is_finite,
        checksums={str(step): checksum.item() for step, checksum in _checksums.items()},
        changes=list(changes),
        optimizer_devices=_optimizer_devices,
        has_expandable_segments=any(segment["is_expandable"] for segment in segments),
        peak_mib=peak_bytes >> 20,
    )
    result.write(DIRECTORY, WORKER)
