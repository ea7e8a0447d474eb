"""``CheckpointStatus``: the result of ``checkpoint_status()`` and ``Checkpointer.status()``."""

from __future__ import annotations

from typing import NamedTuple


class _StatusFields(NamedTuple):
    snapshot_step: int | None
    """The step of the newest snapshot that would outlive this process."""
    snapshot_age_s: float | None
    checkpoint_step: int | None
    """The step of the newest checkpoint that this replica has found or written."""
    checkpoint_age_s: float | None
    buffers: int
    """The number of snapshot buffers in use, which is less than requested if memory is short."""
    error: str | None
    """Why the last write failed or is stalled. A successful write resets it to None."""


class CheckpointStatus(_StatusFields):
    """What this rank knows about its saved state. Steps and ages are None if nothing was saved.

    The mirror's attributes are not items of the tuple, because scripts may unpack it.
    """

    mirror_step: int | None = None
    """The step of the newest snapshot of which every node's part has a copy on another node."""
    mirror_age_s: float | None = None
