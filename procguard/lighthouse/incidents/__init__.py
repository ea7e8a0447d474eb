"""Records the effect of failures and departures on a job, and their cost.

The inputs are notifications, steps, quorum requests and quorums. The outputs are the incidents and the cost
in a ``Snapshot``. Start with ``log``, which defines what counts as lost.
"""

from __future__ import annotations
