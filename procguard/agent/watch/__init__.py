"""Checks that running workers make progress, using their steps, their timers and their process state.

``step_watch``, ``steps`` and ``timers`` make the decisions, with input from ``liveness``.
``health_port`` reports the agent's health to a scheduler.
"""

from __future__ import annotations
