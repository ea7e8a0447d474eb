"""The record that says which launcher hosts a job's lighthouse.

The right to host the lighthouse (the coordination server) is the *lease*. Launchers, one per node, compete
for it by writing these records as JSON into the checkpoint directory. See ``lighthouse.lease``.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from procguard.wire.messages import EPOCH_MAX, Text, UInt63
from procguard.wire.outcome_messages import OutcomeView

LEASE_DIRECTORY = ".procguard-lease"
JOB_KEY_FILE = f"{LEASE_DIRECTORY}/job.key"


class LeaseRecord(Struct, frozen=True):
    """One renewal, takeover or release of the lease. The record with the highest number counts."""

    number: UInt63
    holder: Text = ""
    """The token of the launcher that wrote the record."""
    host: Text = ""
    address: Text = ""
    launch: Text = ""
    """The settings that all launchers of the job have in common."""
    job: Text = ""
    """Distinguishes jobs that ran one after another with the same settings."""
    epoch: Annotated[int, Meta(ge=0, le=EPOCH_MAX // 2)] = 0
    is_released: bool = False
    """Whether the holder has stopped its lighthouse."""
    is_shared: bool = False
    """Whether most nodes of a job have found each other through this directory."""
    outcome: OutcomeView | None = None
    """How the job has ended, or None if it has not."""
    inode: int = 0
    """The inode of the lease's directory. A copy of the directory has another, and may not be shared."""
    version: int = 1
    key: Text = ""
    """The public part of the job key, or empty if the lighthouse admits any client."""
