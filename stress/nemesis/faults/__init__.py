"""The faults. To add one, decorate a function in one of these modules with ``@fault``."""

from __future__ import annotations

from stress.nemesis.faults import (
    crashes,
    errors,
    hangs,
    healing,
    launches,
    nodes,
    pauses,
    services,
    snapshots,
)
from stress.nemesis.faults.registry import FAULTS, Fault, Position

__all__ = [
    "FAULTS",
    "Fault",
    "Position",
    "crashes",
    "errors",
    "hangs",
    "healing",
    "launches",
    "nodes",
    "pauses",
    "services",
    "snapshots",
]
