"""One step of one replica: a quorum, a process group for it, collectives and a commit decision.

Read ``machine`` first: it makes the decisions. ``driver``, ``formation`` and ``abort`` carry them out on the
training loop, the quorum thread and the failure thread. ``replica`` adds collectives and queries.
"""

from __future__ import annotations
