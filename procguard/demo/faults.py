"""Generates a reproducible random schedule of the faults that ``procguard demo`` injects."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from random import Random

STEPS_BEFORE_FAULT_RANGE = (60, 140)


class Kind(Enum):
    KILL = "kill"
    """SIGKILL, after which a new process replaces the replica."""
    STOP = "stop"
    """SIGSTOP, followed by SIGCONT once the other replicas have trained for a while."""


def display_name(replica_id: str, rank: int, ranks: int) -> str:
    """Return a process's display name: its replica ID, plus its rank if the replica has several."""
    return replica_id if ranks == 1 else f"{replica_id}/{rank}"


class Fault(NamedTuple):
    kind: Kind
    replica_id: str
    rank: int
    """The target's rank within its replica group."""
    steps_before: int
    """The number of steps to train normally before injecting the fault."""
    step_fraction: float
    """When to inject the fault, from 0 (start of the step) to 1 (end of the step)."""


def generate_faults(
    random: Random, replica_ids: Sequence[str], num_kills: int, ranks: int = 1
) -> tuple[Fault, ...]:
    """Return ``num_kills`` SIGKILL faults and then one SIGSTOP, never targeting a replica twice in a row.

    If ``ranks > 1``, the kills alternate between a nonzero rank and rank 0, and there is no SIGSTOP.
    """
    faults: list[Fault] = []
    kinds = [Kind.KILL] * num_kills
    if ranks == 1:
        kinds.append(Kind.STOP)
    for index, kind in enumerate(kinds):
        last = faults[-1].replica_id if faults else None
        victim = random.choice([replica_id for replica_id in replica_ids if replica_id != last])
        steps_before = random.randint(*STEPS_BEFORE_FAULT_RANGE)
        step_fraction = random.random()
        rank = random.randint(1, ranks - 1) if ranks > 1 and index % 2 == 0 else 0
        faults.append(Fault(kind, victim, rank, steps_before, step_fraction))
    return tuple(faults)
