"""One worker of the self-test. In a directory without a plan, it only describes the machine.

The plan names a mode: plain PyTorch, one world with a ``Checkpointer``, two replicas, or a framework under
``--auto-prepare``. The worker appends each step to a file, with a *fingerprint* of its weights. The command
compares these with the plain run, which is the *reference*. There are two kinds of run:

- A *fault run* trains slowly and without end, while the command injects faults, and finally stops it.
- A timed run trains up to ``plan.timed_from``. It then measures two *phases*: the eager model, and the
  compiled one.
"""

from __future__ import annotations

import os
import platform
import resource
import sys
import time
from importlib.metadata import version
from pathlib import Path
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

import procguard
from procguard.adapters.torch import Checkpointer, ProcessGroupGloo, job_rank, prepare
from procguard.selftest.frameworks import find_framework, train_with
from procguard.selftest.records import (
    AUTO,
    COMMITS_FILE,
    MACHINE_FILE,
    MISMATCH_FILE,
    PLAN_FILE,
    REPLICAS,
    SHARING,
    WORLD,
    Commit,
    Machine,
    Plan,
)
from procguard.selftest.sharing import pose_as_own_host, try_all_reduce
from procguard.selftest.workload import Workload
from procguard.system.cuda.devices import devices_with_context
from procguard.system.decoding import resolved

WARMUP_STEPS = 5
PHASE_STEPS = 45
AVERAGE_WEIGHT = 0.1
PAUSE_S = 0.25
"""Limits how many steps a survivor takes during a restart, because the reference must repeat them."""


class Phases:
    """Selects the eager or the compiled model for each step, and records the commits."""

    def __init__(self, plan: Plan, workload: Workload, model: Any) -> None:
        self._plan = plan
        self._workload = workload
        self._model = model
        self._compiled: Any = None
        # A fault run has no ``timed_from``, and never reaches this substitute.
        self._timed_from = sys.maxsize // 2 if plan.timed_from is None else plan.timed_from
        self._began_at = 0.0
        self.state = {"average": torch.zeros(len(workload.fingerprint()), device=workload.device)}
        """Stands for a script's own metric. A restart must restore its value, on the same device."""
        self.steps = self._timed_from + PHASE_STEPS * (1 if plan.compile_backend == "none" else 2)

    def loss(self, step: int, tokens: torch.Tensor) -> Any:
        if self._compiled is None and step >= self._timed_from + PHASE_STEPS:
            self._compiled = torch.compile(self._model, backend=self._plan.compile_backend)
        return (self._model if self._compiled is None else self._compiled)(tokens.to(self._workload.device))

    def committed(self, step: int, *, has_all_workers: bool = True) -> None:
        commit = Commit(job_rank(), os.getpid(), time.monotonic(), step, has_all_workers, [])
        if step > self._timed_from:
            # Record only a phase's last step, so that computing fingerprints is not part of the measurement.
            position = (step - self._timed_from) % PHASE_STEPS
            if position == WARMUP_STEPS:
                self._began_at, _ = self._measure()
            if position:
                return
            ended_at, commit.peak_bytes = self._measure()
            commit.step_s = (ended_at - self._began_at) / (PHASE_STEPS - WARMUP_STEPS)
            commit.phase = "eager" if self._compiled is None else "compiled"
        commit.fingerprint = self._workload.fingerprint()
        average = self.state["average"]
        self.state["average"] = average.lerp(average.new_tensor(commit.fingerprint), AVERAGE_WEIGHT)
        commit.average = self.state["average"].tolist()
        commit.is_average_on_device = average.device == self._workload.device
        commit.other_gpus = [gpu for gpu in devices_with_context() if gpu != self._workload.device.index]
        with open(COMMITS_FILE, "ab") as file:
            file.write(msgspec.json.encode(commit) + b"\n")
        if self._plan.is_fault_run:
            time.sleep(PAUSE_S)

    def _measure(self) -> tuple[float, int]:
        """Return the time and the peak memory, which on a GPU is the peak since the last call."""
        if not self._plan.machine.gpus:
            return time.monotonic(), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10
        torch.cuda.synchronize()
        peak_bytes = torch.cuda.max_memory_allocated()
        torch.cuda.reset_peak_memory_stats()
        return time.monotonic(), peak_bytes


def _train_world(plan: Plan, workload: Workload) -> None:
    dist.init_process_group("nccl" if plan.machine.uses_nccl else "gloo")
    model = DistributedDataParallel(workload.model, gradient_as_bucket_view=True)
    phases = Phases(plan, workload, model)
    optimizer = workload.optimizer
    checkpointer = (
        Checkpointer(model=model, optimizer=optimizer, state={"metrics": phases.state})
        if plan.mode == WORLD
        else None
    )
    for step in range(checkpointer.step if checkpointer else 0, phases.steps):
        optimizer.zero_grad()
        phases.loss(step, workload.batch(step, dist.get_rank())).backward()
        optimizer.step()
        phases.committed(step + 1)
        if plan.is_fault_run:
            _mismatch_on_request(workload.device)
        if checkpointer:
            checkpointer.end_step()
    if checkpointer:
        checkpointer.close()
    dist.barrier()
    dist.destroy_process_group()


def _mismatch_on_request(device: torch.device) -> None:
    """Provoke a deadlock for the launcher to detect: only the last worker calls a collective."""
    request = Path(MISMATCH_FILE)
    if dist.get_rank() == dist.get_world_size() - 1 and request.exists():
        request.unlink()
        metric = torch.ones(1, device=device)
        dist.all_reduce(metric)
        metric.item()


def _train_replica(plan: Plan, workload: Workload) -> None:
    manager, model, optimizer, loader = prepare(
        workload.model,
        workload.optimizer,
        DataLoader(TensorDataset(workload.tokens), workload.batch_size),
        global_batch_size=workload.global_batch_size,
        min_replica_size=1 if plan.is_fault_run else 2,
        pg=ProcessGroupGloo() if plan.machine.gpus and not plan.machine.uses_nccl else None,
    )
    phases = Phases(plan, workload, model)
    for step in manager.steps(phases.steps):
        optimizer.zero_grad()
        batches = loader.micro_batches()
        for (tokens,) in batches:
            (phases.loss(step, tokens) / len(batches)).backward()
        if optimizer.step():
            phases.committed(manager.current_step(), has_all_workers=manager.num_participants() == 2)
    manager.shutdown()


def _train_framework(plan: Plan, workload: Workload) -> None:
    assert plan.machine.framework is not None
    phases = Phases(plan, workload, workload.model)

    def committed(step: int) -> None:
        if plan.timed_from is None or step <= plan.timed_from:  # later steps have no reference
            phases.committed(step)

    train_with(plan.machine.framework, workload, committed)


def _describe() -> Machine:
    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    versions = {
        "procguard": procguard.__version__,
        "python": platform.python_version(),
        "system": platform.platform(),
        "torch": str(torch.__version__),
        "cuda": torch.version.cuda,
        "nccl": ".".join(map(str, torch.cuda.nccl.version())) if count and dist.is_nccl_available() else None,
    }
    if framework := find_framework():
        versions[framework] = version(framework)
    gpus = [torch.cuda.get_device_name(index) for index in range(count)]
    return Machine(versions, gpus, framework, shows_deadlocks=torch.__version__ >= "2.8")


def main() -> None:
    if not Path(PLAN_FILE).exists():
        Path(MACHINE_FILE).write_bytes(msgspec.json.encode(_describe()))
        return
    plan = msgspec.json.decode(Path(PLAN_FILE).read_bytes(), type=resolved(Plan))
    if plan.mode == SHARING:
        try_all_reduce()
        return
    if plan.machine.can_share_over_nccl:
        pose_as_own_host(job_rank())
    device = torch.device("cpu")
    if gpus := len(plan.machine.gpus):
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]) % gpus)
        torch.cuda.set_device(device)
        torch.set_float32_matmul_precision("highest")  # some containers default to TF32
    train = {REPLICAS: _train_replica, AUTO: _train_framework}.get(plan.mode, _train_world)
    train(plan, Workload(device, plan.machine.workers))


if __name__ == "__main__":
    main()
