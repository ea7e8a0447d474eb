"""Records how failures and departures affect a job, and how much training they cost.

The inputs are notifications, steps, quorum requests and quorums. The outputs are the incidents and the cost
in a ``Snapshot``. Start with ``log``, which defines what counts as lost.
"""

from __future__ import annotations
