"""What a rehearsal exchanges with its *probes*, which record updates and inject faults inside each worker."""

from __future__ import annotations

import enum

from msgspec import Struct

CHECKSUM = "#"
"""Begins a text that stands for a value, such as a tensor or a generator."""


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


class Update(Struct):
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


class Attempt(Struct):
    """One process of one rank."""

    rank: int
    faults: int
    """How many faults were injected before it started."""
    is_warm: bool = False
    updates: list[Update] = []


class Output(Struct, frozen=True):
    """An output file, as its named values or as its lines. Tensors and long values are checksums."""

    parts: dict[str, str] = {}
    lines: list[str] = []
    times: list[str] = []
    """The values and lines that are taken for times, and never count as a difference."""
    has_tensors: bool = False
    is_log: bool = False
    """Whether it records times, so that no two runs can be expected to agree."""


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

    def by_rank(self, faults: int = 0) -> dict[int, list[Update]]:
        """Return the updates of each rank's last attempt after that many faults."""
        return {attempt.rank: attempt.updates for attempt in self.attempts if attempt.faults == faults}
