"""Detects hung workers, and finds the rank that caused a hang or a failure.

- ``detector`` decides whether the workers hang. ``liveness`` feeds it the workers' reports, and enforces the
  deadlines that a script sets for itself (``timers``). ``positions`` shows whether idle workers still move.
- ``investigator`` decides when to collect evidence. ``probe`` obtains one rank's ``evidence``, and
  ``collector`` exchanges it with the other nodes.
- ``blockages`` finds the ranks that others wait for, ``root_cause`` selects the ranks to blame, and
  ``wording`` formats the diagnosis.
- ``deadlocks`` recognizes the hangs of one world that need no timeout, and ``stragglers`` its slow ranks.
  ``world_watch`` feeds both, with evidence from ``sampling`` and ``links``.
- ``limit`` chooses the hang timeout of workers that take snapshots, ``steps`` tracks their steps, and
  ``origin`` finds the node on which a failure began.
"""

from __future__ import annotations
