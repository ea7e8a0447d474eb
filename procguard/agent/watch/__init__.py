"""What tells whether workers that live do their work: their steps, timers that they set, and the state
that the kernel sees.

``step_watch``, ``steps`` and ``timers`` decide, and ``liveness`` and ``other_nodes`` inform them.
``health_port`` tells a scheduler how the agent is.
"""

from __future__ import annotations
