"""Gives torch's agents on all nodes the same restart count.

Each agent counts only its own workers' failures. ``TORCHELASTIC_RESTART_COUNT`` therefore differs between
nodes, and a ten-node job may fail ten times as often as ``--max-restarts`` allows. Ranks also disagree on any
name derived from that variable, as ProcGuard's replica groups use. torch has no API for setting the count, so
this module sets a private attribute that the agent reads on each restart.
"""

from __future__ import annotations

import inspect

from torch.distributed.elastic.agent.server.api import SimpleElasticAgent

FRAMES_MAX = 10
"""How many stack frames to search for the agent, since torch's decorators add frames."""
REMAINING = "_remaining_restarts"


def share_restart_count(count: int) -> bool:
    """Set the calling agent's count to the job's. Returns False if no compatible agent is on the stack."""
    frame = inspect.currentframe()
    for _ in range(FRAMES_MAX):
        frame = frame.f_back if frame else None
        agent = frame.f_locals.get("self") if frame else None
        if isinstance(agent, SimpleElasticAgent) and hasattr(agent, REMAINING):
            max_restarts = agent.get_worker_group().spec.max_restarts
            setattr(agent, REMAINING, max(0, max_restarts - count))
            return True
    return False
