"""Everything that defines one run. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from stress.nemesis.layout import Layout


class Feature(Enum):
    """A part of the training script that is enabled only for the faults that need it."""

    AUTO_PREPARE = "--auto-prepare"
    AUTO_TIMEOUT = "progress_timeout"
    """Sets ``progress_timeout="auto"``, as ``checkpoint_dir`` does."""
    BALLAST = "ballast"
    """Additional state, so that healing takes long enough to be interrupted."""
    BUCKET = "bucket"
    """The checkpoint directory is in MinIO. The faults are those of ``bucket.schedule``."""
    BUILT_IN = "checkpoint_dir"
    """Selects the script ``built_in``, which takes a snapshot in every step."""
    CHECKPOINTER = "Checkpointer"
    CHECKPOINTS = "checkpoints"
    DEBIAN_NAMES = "debian names"
    """Each node's own name resolves to loopback."""
    ONE_REPLICA = "--replicas 1"
    ELASTIC = "elastic"
    """A single world may continue on fewer nodes."""
    MASTER_ADDR = "master address"
    """Launches with ``--master-addr`` and ``--node-rank``, and passes ``checkpoint_dir`` in the script."""
    NO_NAMES = "no names"
    """Like ``DEBIAN_NAMES``, and the other nodes' names do not resolve."""
    NODE_LOSS = "node loss"
    """Runs on ``Hosts``. The faults are those of ``node_loss.schedule``."""
    ONE_WORLD = "one world"
    """Default settings and no replicas. The faults are those of ``one_world.schedule``."""
    OVERLAP = "overlap"
    """The faults are those of ``overlap.schedule``."""
    SHORT_TIMEOUT = "short timeout"
    """Shortens the ``Checkpointer``'s timeout, for a hang that only the timeout ends."""
    SPARE = "spare"
    """An extra node waits when the faults begin."""
    LOADER_WORKER = "loader worker"
    STOP_SIGNALS = "stop signals"


@dataclass(frozen=True)
class Settings:
    """Options that all seeds share. The time limits apply to the injector; ProcGuard keeps its defaults."""

    script: str = "prepared"
    run_args: tuple[str, ...] = ()
    pace_s: float = 0.3
    max_stall_s: float = 15.0
    timeout_s: float = 180.0
    checks_report: bool = False


@dataclass(frozen=True)
class Limitation:
    """A strict expected failure: some violation must contain ``symptom``. Other violations still count."""

    name: str
    symptom: str


@dataclass(frozen=True)
class Plan:
    """One run: ``faults`` hit one job in this order. The seed also selects their victims and timing."""

    seed: int
    layout: Layout
    faults: tuple[str, ...]
    features: frozenset[Feature] = frozenset()
    settings: Settings = Settings()
    limitation: Limitation | None = None
