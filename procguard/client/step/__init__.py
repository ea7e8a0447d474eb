"""One step of one replica: a quorum, a process group for it, collectives and a commit decision.

Read ``machine`` first: it makes the decisions. Three modules carry out those decisions: ``driver`` in the
training loop, ``formation`` on the quorum thread and ``abort`` on the failure thread. ``replica`` adds
collectives and queries.
"""

from __future__ import annotations
