"""What a rehearsal exchanges with its *probes*, which record updates and inject faults inside each worker."""

from __future__ import annotations

import enum

from msgspec import Struct

CHECKSUM = "#"
"""Begins a text that stands for a value, such as a tensor or a generator."""


class Kind(enum.Enum):
    """What a recorded variable holds. The text that describes it begins with the member's value."""

    WEIGHTS = "#weights "
    BUFFERS = "#buffers "
    OPTIMIZER = "#optimizer "
    GENERATOR = "#generator "
    GLOBAL_RNG = "#rng "
    TENSOR = "#tensor "
    PLAIN = ""
    """A number, a flag, a string, or the length of a container."""

    @classmethod
    def of(cls, text: str) -> Kind:
        return next(kind for kind in cls if text.startswith(kind.value))

    @property
    def is_model_state(self) -> bool:
        return self in (Kind.WEIGHTS, Kind.BUFFERS, Kind.OPTIMIZER)


class FaultKind(enum.Enum):
    KILL = "Kill"
    EPOCH_END = "Epoch end"
    """A kill whose resume repeats the end of an epoch, with its validation and its saves."""
    EPOCH_START = "Epoch start"
    """A kill whose resume begins with the first batch of an epoch."""
    PREEMPTION = "Preemption"


class Fault(Struct, frozen=True):
    kind: FaultKind
    update: int
    """The fault follows this update."""
    snapshot: int
    """The update after which the last snapshot before a kill is taken."""
    epoch: int = 0
    """Counts from 1. It is 0 in a job without epochs."""


class Instructions(Struct, frozen=True):
    """What the probes of one run do. A run without faults is a reference, and saves nothing."""

    faults: list[Fault] = []
    victim: int = 0
    reference: str = ""
    """The directory of the first reference run."""
    real_directory: str = ""
    """The user's ``--checkpoint-dir``."""


class Update(Struct, tag=True):
    """One call of ``optimizer.step()`` on one rank. The weights, the batch and the rates are checksums."""

    before: int
    """The weights before the call. ``after`` has those after it."""
    after: int
    batch: int = 0
    rates: int = 0
    number: int = 0
    """Its place in the job, from 1. An update that a resume repeats has the same number again."""
    is_lost: bool = False
    """Whether a resume began with weights that the job never had, so that ``number`` is only assumed."""
    begins_epoch: bool = False
    variables: dict[str, str] = {}
    """The script's variables that have changed since the previous update. One that is gone is empty."""
    snapshot_bytes: int = 0
    pause_s: float = 0.0
    """The size and the duration of the snapshot before this update, if there was one."""
    gradients: list[float] = []
    """A few elements, from the same places in each run."""


class Reading(Struct, tag=True):
    """The script's variables between two updates: at a forward pass, a step's end, a load or an exit."""

    updates: int
    """How many updates the process had made."""
    variables: dict[str, str]
    """Those that have changed since the previous update. One that is gone is empty."""
    is_forward: bool = False


class Write(Struct, tag=True):
    """The script has opened a file for writing, or has moved one to this path."""

    updates: int
    """How many updates the process had made."""
    path: str


class Attempt(Struct):
    """One process of one rank."""

    rank: int
    faults: int
    """How many faults were injected before it started."""
    is_warm: bool = False
    updates: list[Update] = []
    readings: list[Reading] = []
    writes: list[Write] = []

    def step_after(self, updates: int) -> int:
        """Return the job's progress when this process had made that many updates."""
        if updates < len(self.updates):
            return self.updates[updates].number - 1
        return self.updates[-1].number


class Output(Struct, frozen=True):
    """An output file, as its named values or as its lines. Tensors and long values are checksums."""

    parts: dict[str, str] = {}
    lines: list[str] = []
    times: list[str] = []
    """The values and lines that are taken for times, and never count as a difference."""
    has_tensors: bool = False
    is_log: bool = False
    """Whether it records times, so that no two runs can be expected to agree."""
    samples: dict[str, list[float]] = {}
    """The first elements of each floating-point tensor, for a comparison despite noise."""


class Run(Struct):
    attempts: list[Attempt]
    """In the order of their starts."""
    exit_code: int = 0
    outputs: dict[str, Output] = {}
    faults: int = 0
    """How many faults were injected."""
    stopped_for: str = ""
    """Why the rehearsal has ended the job, if it did."""
    duration_s: float = 0.0
    written_at: dict[str, int] = {}
    """The update after which each output was last written, if a probe has seen that."""

    def attempts_by_rank(self, faults: int) -> dict[int, Attempt]:
        """Return each rank's last attempt after that many faults."""
        return {attempt.rank: attempt for attempt in self.attempts if attempt.faults == faults}

    def by_rank(self, faults: int = 0) -> dict[int, list[Update]]:
        """Return the updates of each rank's last attempt after that many faults."""
        return {rank: attempt.updates for rank, attempt in self.attempts_by_rank(faults).items()}
