"""What the workers and the injector observed in one run. Times are ``time.monotonic()``. Pure."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

Kind = Literal["start", "ready", "obeyed", "commit", "checkpoint", "final"]
Weights = list[tuple[int, list[float | None]]]
"""A rank's parameters, as offsets into the flattened model and values. JSON turns NaN into None."""


class Event(Struct, omit_defaults=True):
    """One line of the journal that all workers append to."""

    kind: Kind
    time: float
    replica: int
    rank: int
    pid: int
    step: int = 0
    began: float = 0.0
    """When the worker began the committed step, before it requested a quorum."""
    members: int = 0
    weights: Weights = []
    corrupted: list[int] = []
    """The first sample of each micro-batch whose gradients were falsified in the committed step."""
    host: str = ""
    world_size: int = 0


class Episode(Struct):
    """One fault, from its injection until the job has recovered."""

    fault: str
    began: float
    holders: set[int] = set()
    """The replicas that had the job's state when the fault began."""
    killed: set[int] = set()
    """The replicas in which the fault itself terminated a process."""
    relaunched: bool = False
    """The fault terminated the launch and started another, which cannot know what the first had committed."""
    console_offset: int = 0
    ended: float | None = None
    undetected: str = ""
    """The observed effect of a fault that ProcGuard is documented not to detect."""

    @property
    def destroys_state(self) -> bool:
        """Whether the fault killed every replica that had the state."""
        return self.holders <= self.killed


class Exit(Struct):
    """The exit of one node's ``procguard-run``."""

    node: int
    code: int
    time: float
    cause: Literal["killed", "stopped"] | None = None
    """How the injector caused this exit, or None if it did not."""


class Failures(Struct):
    """How many failures one fault must add to the job's account, and to each of ``hosts``."""

    hosts: tuple[str, ...]
    least: int = 1
    most: int | None = 1
    """None if the number depends on how long the fault lasts."""


class Account(Struct):
    """What one of ProcGuard's outputs states about the job."""

    source: str
    step: int
    failures: int
    hosts: dict[str, int] | None = None


class Record(Struct):
    """What the injector did and observed in a run."""

    episodes: list[Episode] = []
    exits: list[Exit] = []
    pauses: list[tuple[float, float]] = []
    """Periods in which a fault made it impossible to commit."""
    disabled: set[int] = set()
    """The replicas that a permanent fault keeps from training."""
    last_step: int | None = None
    problems: list[str] = []
    """Violations that were found while the job ran."""
    failures: list[Failures] = []
    accounts: list[Account] = []
    cpu_s: float = 0.0
