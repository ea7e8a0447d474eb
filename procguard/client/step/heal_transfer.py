"""Fetches the state that ``heal_plan`` assigns to one rank."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from procguard.client.checkpoint.transport import CheckpointTransport
from procguard.client.step.heal_plan import RecoveryPlan
from procguard.wire.messages import Quorum


def fetch_state(
    transport: CheckpointTransport, quorum: Quorum, plan: RecoveryPlan, rank: int, timeout: timedelta
) -> Any:
    """Return the state of this rank's counterpart in an up-to-date replica. Raises ``CheckpointError``."""
    assert plan.source is not None
    metadata = quorum.participants[plan.source].ranks[rank].checkpoint_metadata
    return transport.recv_checkpoint(plan.source, metadata, plan.step, timeout)
