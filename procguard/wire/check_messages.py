"""Messages in which agents report their built-in node checks, and learn whether their node must retire.

Each node's agent tests its hardware, and the lighthouse compares the results in ``lighthouse.node_checks``. A
node that *retires* leaves the job.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, NamedTuple

from msgspec import Meta

from procguard.wire.messages import Name, Seconds, Text, UInt63, optional_fields

NAMES_MAX = 64
Names = Annotated[tuple[Name, ...], Meta(max_length=NAMES_MAX)]


@optional_fields()
class CheckReport(NamedTuple):
    """The result of an agent's checks, which it repeats while the answer is ``WAIT``."""

    job_id: Name
    nodes: UInt63
    """The job's minimum number of nodes."""
    host: Name
    hardware: Names
    """Identifies what the agent's workers use, across containers, until the machine reboots."""
    failed: Names = ()
    """The names of the checks that failed."""
    reason: Text = ""
    waited_s: Seconds = 0.0
    """The time since the checks finished."""
    is_isolated: bool = False
    """Whether the check has already shown that the other nodes pass."""


class CheckDecision(IntEnum):
    STAY = 0
    """The node has passed, or most nodes fail the same checks."""
    WAIT = 1
    """Too few other nodes have reported for a comparison."""
    RETIRE = 2


@optional_fields()
class CheckAnswer(NamedTuple):
    decision: CheckDecision
    reason: Text = ""
