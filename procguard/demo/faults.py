"""Draws a reproducible fault schedule from a seeded random generator."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from random import Random

STEPS_BEFORE = (60, 140)
"""The minimum and maximum number of undisturbed steps before a fault."""


class Kind(Enum):
    KILL = "kill"
    """SIGKILL, after which a new process replaces the replica."""
    STOP = "stop"
    """SIGSTOP, followed by SIGCONT once the other replicas have trained for a while."""


def name_of(replica_id: str, rank: int, ranks: int) -> str:
    """Return a process's display name: its replica ID, plus its rank if the replica has several."""
    return replica_id if ranks == 1 else f"{replica_id}/{rank}"


class Fault(NamedTuple):
    kind: Kind
    replica_id: str
    rank: int
    """The target's rank within its replica group."""
    steps_before: int
    """The number of undisturbed steps before the fault."""
    moment: float
    """When the fault occurs within a step, from 0 (start) to 1 (end)."""


def draw(random: Random, replica_ids: Sequence[str], kills: int, ranks: int = 1) -> tuple[Fault, ...]:
    """Draw ``kills`` kills and then one suspension, never targeting the same replica twice in a row.

    With multiple ranks, kills alternate between a nonzero rank and rank 0. In that case no process is
    suspended, because an evicted replica group is always restarted and never resumed.
    """
    faults: list[Fault] = []
    kinds = [Kind.KILL] * kills + [Kind.STOP] * (ranks == 1)
    for nth, kind in enumerate(kinds):
        last = faults[-1].replica_id if faults else None
        victim = random.choice([replica_id for replica_id in replica_ids if replica_id != last])
        steps_before, moment = random.randint(*STEPS_BEFORE), random.random()
        rank = random.randint(1, ranks - 1) if ranks > 1 and nth % 2 == 0 else 0
        faults.append(Fault(kind, victim, rank, steps_before, moment))
    return tuple(faults)
