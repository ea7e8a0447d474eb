"""The faults that a worker injects into itself. Each one ends on its own, or when the worker is killed."""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks.gpu import timeline, watch
from tests.gpu.scripts.this_worker import DIRECTORY, PLAN, WORKER, record
from tests.harness import devices
from tests.harness.devices import DEVICE, ON_GPU
from tests.harness.waiting import until

SPIN_S = 60
STANDBY_WITHIN_S = 90
STANDBY_SETTLES_S = 3
"""The launcher notices a worker's late imports after two polls, and its standby then imports again."""
STEPS_AFTER_STANDBY = 3
"""The job trains again between the wait and the fault, so that the fault hits a busy device."""
INJECTED = DIRECTORY / "injected"
STUCK_WORKERS = DIRECTORY / "stuck-workers.json"


def kill():
    os.kill(os.getpid(), signal.SIGKILL)


def freeze():
    os.kill(os.getpid(), signal.SIGSTOP)


def preempt():
    os.kill(os.getpid(), signal.SIGTERM)


def raise_exception():
    raise RuntimeError("injected")


def index_out_of_bounds():
    """On a GPU, a later call reports the device-side assert, and the CUDA context stays broken."""
    torch.zeros(4, device=DEVICE)[torch.full((1,), 9, device=DEVICE)]


def run_out_of_memory():
    if not devices.REAL_GPUS:  # a host may grant any amount, and then swap
        raise torch.OutOfMemoryError("out of memory")
    torch.empty(1 << 40, dtype=torch.uint8, device=DEVICE)


def spin():
    """The host continues, until a later call has to wait for the kernel."""
    if ON_GPU:
        devices.occupy(SPIN_S)
    else:
        time.sleep(SPIN_S)


def spin_and_read():
    """The host polls the device at full speed, as in ``loss.item()``."""
    loss = torch.ones((), device=DEVICE)
    spin()
    loss.item()


def call_extra_collective():
    metric = torch.ones(3, device=DEVICE)
    dist.all_reduce(metric)
    metric.sum().item()


def kill_with_stuck_loader():
    """A fork inherits the descriptors of the GPU, which keep the dead rank's memory allocated."""
    pids = [child.pid for child in multiprocessing.active_children()]
    assert pids, "the loader has no workers"
    STUCK_WORKERS.write_text(json.dumps(pids))
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    kill()


def kill_with_truncated_cache():
    """Truncate the compiler's index files, as an interrupted write would."""
    cache = Path(os.environ["TORCHINDUCTOR_CACHE_DIR"])
    entries = [*cache.rglob("__grp__*.json"), *cache.glob("fxgraph/*/*/*")]
    assert entries, f"{cache} has no compiled graphs"
    for path in entries:
        os.truncate(path, path.stat().st_size // 2)
    kill()


FAULTS = {
    "assert": index_out_of_bounds,
    "assert-always": index_out_of_bounds,
    "collective": call_extra_collective,
    "exception": raise_exception,
    "freeze": freeze,
    "kill": kill,
    "node": freeze,  # the suite then kills the whole node
    "oom": run_out_of_memory,
    "preempt": preempt,
    "spin": spin,
    "spin-and-read": spin_and_read,
    "stuck-loader": kill_with_stuck_loader,
    "truncated-cache": kill_with_truncated_cache,
}


def inject_if_due(step):
    if not PLAN.fault or step not in (PLAN.fault_step - STEPS_AFTER_STANDBY, PLAN.fault_step):
        return
    if INJECTED.exists() and PLAN.fault != "assert-always":
        return
    # All ranks wait, because a rank that waited in a collective instead would keep a core and the GPU busy.
    if PLAN.standbys:
        await_standbys(for_s=0 if step == PLAN.fault_step else STANDBY_SETTLES_S)
    if step == PLAN.fault_step and PLAN.victim == WORKER:
        inject(step)


def inject(step):
    INJECTED.touch()
    record(timeline.FAULT, step=step, detail=PLAN.fault)
    FAULTS[PLAN.fault]()


def await_standbys(for_s):
    """Wait until the standbys have been ready for this long."""
    unready_at = time.monotonic()

    def have_settled():
        nonlocal unready_at
        if ready_standbys() < PLAN.standbys:
            unready_at = time.monotonic()
            return False
        return time.monotonic() >= unready_at + for_s

    until(have_settled, "the standby is ready", STANDBY_WITHIN_S, pause_s=0.1)


def ready_standbys():
    logs = [path.read_text() for path in DIRECTORY.glob("logs/*/events.jsonl")]
    return sum(log.rfind("standby ready") > log.rfind("standby importing") for log in logs)


def check_that_stuck_workers_are_gone():
    if STUCK_WORKERS.exists():
        remaining = [pid for pid in json.loads(STUCK_WORKERS.read_text()) if not watch.has_exited(pid)]
        assert not remaining, f"the loader workers {remaining} of the killed rank still hold its GPU memory"


def resume_frozen_victim():
    for event in timeline.read(DIRECTORY):
        if event.kind == timeline.FAULT and not watch.has_exited(event.pid):
            os.kill(event.pid, signal.SIGCONT)
