"""The faults and costs of the simulation. Only ``INTERRUPTIONS`` comes from a real cluster."""

from __future__ import annotations

from enum import Enum, auto
from random import Random
from typing import NamedTuple

MINUTE, HOUR, DAY = 60.0, 3600.0, 86400.0


class Kind(Enum):
    GPU = auto()
    SOFTWARE = auto()
    HOST = auto()
    LINK = auto()
    HANG = auto()
    NAN = auto()
    STORAGE = auto()
    BUG = auto()


INTERRUPTIONS = {
    Kind.GPU: 148 + 72 + 19 + 17 + 6,  # the GPU, its HBM3, SRAM, system processor and thermal interface
    Kind.SOFTWARE: 54 + 2,  # bugs and dependencies
    Kind.HOST: 32 + 3 + 3 + 2 + 2 + 2 + 2,  # maintenance, SSD, power, chassis, I/O board, CPU and memory
    Kind.LINK: 35 + 7,  # switches or cables, and NICs
    Kind.HANG: 7,  # NCCL watchdog timeouts
    Kind.NAN: 6,  # silent data corruption
}
"""The counts of table 5 in Meta's "The Llama 3 Herd of Models" (arXiv 2407.21783), grouped by effect."""

LENGTH_S = 54 * DAY
NODES, SPARES = 128, 20
LASTING_SHARE = 0.5
"""The share of GPU, link and NaN faults that last until the node is repaired."""
NEVER_REPAIRED = 3
"""The first nodes with a lasting GPU fault keep it, and stay in the job as spares."""
BAD_SPARE_SHARE = 0.1
OUTAGES, OUTAGE_S = 12, (1 * MINUTE, 10 * MINUTE)
PICKUP_S, REPAIR_S = 1 * HOUR, 12 * HOUR
PERSON_S = 30 * MINUTE

STEP_S = 10.0
COLD_START_S, WARM_START_S = 180.0, 60.0
SNAPSHOT_STEPS, CHECKPOINT_STEPS = 3, 60
SNAPSHOT_OVERHEAD = 0.05
"""The default budgets of snapshots and mirrors together. Checkpoints are free for both launchers."""
DETECTION_S = dict.fromkeys(Kind, 15.0) | {Kind.LINK: 600.0, Kind.HANG: 600.0, Kind.NAN: 5 * STEP_S}


class Fault(NamedTuple):
    at: float
    kind: Kind
    rank: int
    """The group rank of the node that it hits."""
    is_lasting: bool = False
    length_s: float = 0.0


def draw_faults(random: Random) -> list[Fault]:
    """Return one run's faults, the latest first."""
    faults = []
    for kind, count in (INTERRUPTIONS | {Kind.STORAGE: OUTAGES}).items():
        for _ in range(count):
            is_lasting = kind in (Kind.GPU, Kind.LINK, Kind.NAN) and random.random() < LASTING_SHARE
            length_s = random.uniform(*OUTAGE_S) if kind is Kind.STORAGE else 0.0
            faults.append(
                Fault(random.uniform(0, LENGTH_S), kind, random.randrange(NODES), is_lasting, length_s)
            )
    return sorted(faults, key=lambda fault: -fault.at)
