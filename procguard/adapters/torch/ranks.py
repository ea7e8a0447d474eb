"""``job_rank``: a job-wide rank for each process. ``RANK`` is only unique within a replica."""

from __future__ import annotations

import zlib

from procguard.env import TrainerSettings

NAMED_REPLICAS = 1 << 16
"""The number of values that the hash of a replica's name can take."""


def job_rank() -> int:
    """Return this process's rank in the whole job, which stays the same after a restart. Use it in seeds.

    It is ``REPLICA_GROUP_ID * WORLD_SIZE + RANK``, and is available before ``prepare``. If replicas are named
    by ``REPLICA_ID`` instead, a 16-bit hash of the name replaces ``REPLICA_GROUP_ID``. Two names can have the
    same hash, so only numbered replicas of equal size are guaranteed unique ranks.

    Rank 0 may be down at any time, so use ``manager.is_main_process`` to choose the process that saves.
    """
    settings = TrainerSettings.read()
    replica = settings.replica_group_id
    if replica is None:
        replica = zlib.crc32((settings.replica_id or "").encode()) % NAMED_REPLICAS
    return replica * (settings.group_world_size or 1) + (settings.group_rank or 0)
