"""Implements ``procguard-run --replicas``, which runs the agents of a node's replica groups in one process.

It also starts a lighthouse (the quorum server) if the job has none.

- ``job`` and ``layout`` assign replica groups to nodes and GPUs.
- ``seat`` finds the job's lighthouse and this node's rank.
- ``core`` decides when to start and stop each group, and ``supervisor`` carries that out.
- ``group`` runs one group's agent on a thread.
- ``reporter`` exchanges the job's status with the lighthouse.
"""

from __future__ import annotations
