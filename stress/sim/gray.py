"""Gray failures: a replica that sends heartbeats but cannot train.

A gray failure outlasts restarts of its victim and all other faults of the schedule. It is only lifted once
the healthy replicas have shown that they can commit in spite of it.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple


class GrayKind(Enum):
    ERROR = "every step fails"
    CUT = "cut off from its peers"
    ONE_WAY = "cannot connect to its peers"
    BAD_LINK = "one link is down"
    LATE = "later than the timeout"
    CANNOT_HEAL = "cannot heal"
    NONFINITE = "non-finite gradients"
    SLOW = "twice as slow"
    BAD_BATCH = "one batch fails everywhere"


NETWORK = frozenset({GrayKind.CUT, GrayKind.ONE_WAY, GrayKind.BAD_LINK})
HARMLESS = frozenset({GrayKind.SLOW, GrayKind.BAD_BATCH})
"""These must not get any replica quarantined."""


class GrayFault(NamedTuple):
    at: float
    gray_kind: GrayKind
    victim: str
    peer: str
    """The other end of a bad link."""

    def __str__(self) -> str:
        return f"{self.victim}: {self.gray_kind.value}" + f" ({self.peer})" * (
            self.gray_kind is GrayKind.BAD_LINK
        )

    @property
    def culprits(self) -> tuple[str, ...]:
        """The replicas that the job may continue without."""
        if self.gray_kind in HARMLESS:
            return ()
        return (self.victim, self.peer) if self.gray_kind is GrayKind.BAD_LINK else (self.victim,)


class GrayState:
    """The gray failure of a run, and whether it is in effect."""

    def __init__(self, fault: GrayFault | None = None) -> None:
        self.fault = fault
        self.is_active = False
        self.bad_batch: int | None = None

    def of(self, name: str) -> GrayKind | None:
        """Return the gray failure that currently affects this replica, if any."""
        fault = self.fault
        return fault.gray_kind if fault is not None and self.is_active and fault.victim == name else None

    def is_bad(self, batch: int) -> bool:
        """Return whether a batch fails. The first batch passed to this method becomes the bad one."""
        if self.bad_batch is None:
            self.bad_batch = batch
        return batch == self.bad_batch

    @property
    def has_bad_batch(self) -> bool:
        return self.is_active and self.fault is not None and self.fault.gray_kind is GrayKind.BAD_BATCH

    def blocks(self, source: str, target: str) -> bool:
        """Return whether one replica cannot connect to another."""
        fault = self.fault
        if fault is None or not self.is_active or fault.gray_kind not in NETWORK or source == target:
            return False
        if fault.gray_kind is GrayKind.BAD_LINK:
            return {source, target} == {fault.victim, fault.peer}
        return source == fault.victim or (fault.gray_kind is GrayKind.CUT and target == fault.victim)

    def splits(self, names: list[str]) -> bool:
        """Return whether a collective among these replicas cannot complete."""
        fault = self.fault
        return (
            fault is not None and fault.victim in names and any(self.blocks(fault.victim, n) for n in names)
        )

    def may_quarantine(self, name: str, quorum_size: int) -> bool:
        """Return whether this failure can justify a quarantine. With two replicas, either may be blamed."""
        fault = self.fault
        return fault is not None and (
            name in fault.culprits or (fault.gray_kind in NETWORK and quorum_size <= 2)
        )
