"""The console of ``procguard-run``: each event once, with its step, host and cost.

``launch`` receives the ``events`` of a node's groups, passes them to the job's record, and logs lines. The
lines come from ``workers`` for a job without replicas. With replicas, ``groups`` combines the events with the
record's incidents, and the lines come from ``replicas``. ``wording`` and ``replica_wording`` build the
sentences.
"""

from __future__ import annotations
