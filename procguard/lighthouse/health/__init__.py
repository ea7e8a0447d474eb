"""Gray failures: replicas that send heartbeats but stop or slow down their job. Pure.

``progress`` tracks committed steps, and ``assessment`` derives the job's health state from them.
``attribution`` explains a failed step, with the help of ``probes`` and ``batches``. ``quarantine`` keeps the
replicas that it names out of quorums, and ``aborts`` frees those that are blocked in the failed step.
``hangs`` leaves hung replicas behind. ``monitor`` connects these parts to the core; open it first.
"""

from __future__ import annotations
