"""``job_rank``: a job-wide rank for each process. ``RANK`` is only unique within a replica."""

from __future__ import annotations

import zlib

from procguard.env import TrainerSettings

REPLICA_ID_HASH_RANGE = 1 << 16


def job_rank() -> int:
    """Return this process's job-wide rank, which is stable across restarts and thus suitable for seeding.

    The rank is ``REPLICA_GROUP_ID * WORLD_SIZE + RANK``, and is available as soon as the process starts. It
    is unique if all replicas set ``REPLICA_GROUP_ID`` and have the same ``WORLD_SIZE``. Without
    ``REPLICA_GROUP_ID``, a 16-bit hash of ``REPLICA_ID`` is used instead, so collisions are possible.

    Rank 0 may be down at any time, so use ``manager.is_main_process`` to choose the process that saves.
    """
    settings = TrainerSettings.read()
    replica = settings.replica_group_id
    if replica is None:
        replica = zlib.crc32((settings.replica_id or "").encode()) % REPLICA_ID_HASH_RANGE
    return replica * (settings.group_world_size or 1) + (settings.group_rank or 0)
