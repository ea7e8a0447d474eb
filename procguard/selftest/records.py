"""What ``procguard selftest`` and its workers exchange, through JSON files in a job's working directory."""

from __future__ import annotations

from msgspec import Struct

PLAIN = "plain PyTorch"
WORLD = "one world"
REPLICAS = "two replicas"
AUTO = "auto-prepare"
SHARING = "NCCL on one GPU"
PLAN_FILE = "plan.json"
COMMITS_FILE = "journal.jsonl"
MACHINE_FILE = "machine.json"
MISMATCH_FILE = "mismatch"
"""The last worker removes this file, and calls a collective that the others do not call."""


class Machine(Struct):
    versions: dict[str, str | None]
    gpus: list[str]
    framework: str | None = None
    """The package with which ``--auto-prepare`` is tested."""
    shows_deadlocks: bool = True
    """Whether PyTorch's flight recorder covers Gloo, over which the ranks end each step."""
    can_share_over_nccl: bool = False
    """Whether there is one GPU, on which NCCL accepts two workers."""

    @property
    def uses_nccl(self) -> bool:
        return len(self.gpus) > 1 or self.can_share_over_nccl

    @property
    def workers(self) -> int:
        """The number of workers. It is even, because the two replicas must have the same size."""
        return max(2, len(self.gpus) // 2 * 2)


class Plan(Struct):
    mode: str
    machine: Machine
    visible_gpus: str
    compile_backend: str
    timed_from: int | None = None
    """The step at which the measurements begin. If None, the job trains slowly until it is stopped."""

    @property
    def is_fault_run(self) -> bool:
        return self.timed_from is None

    @property
    def workers(self) -> int:
        """The number of workers in this mode. The frameworks do not let two workers share a GPU."""
        return 1 if self.mode == AUTO and len(self.machine.gpus) == 1 else self.machine.workers


class Commit(Struct):
    """One worker has completed a step."""

    worker: int
    pid: int
    at: float
    """``time.monotonic()``, which is comparable across the processes of one machine."""
    step: int
    has_all_workers: bool
    fingerprint: list[float]
    """A summary of the weights, which ``results`` compares with that of a reference run."""
    phase: str = ""
    """At the end of a measurement, "eager" or "compiled". The next two fields are its results."""
    step_s: float = 0.0
    peak_bytes: int = 0
    average: list[float] = []
    """A moving average of the fingerprints, which one world declares as a tensor in its state."""
    is_average_on_device: bool = True
    other_gpus: list[int] = []
    """The GPUs besides its own on which the worker has a CUDA context."""
