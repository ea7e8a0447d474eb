"""Implements ``procguard-run --replicas``, which runs one agent per replica group.

It also starts a lighthouse (the quorum server) if the job has none.

- ``layout`` assigns replica groups to nodes and GPUs.
- ``core`` decides when to start and stop each group.
- ``seat`` finds the job's lighthouse and this node's rank.
- ``supervisor`` runs the agents.
- ``link`` carries each agent's status to the supervisor.
- ``reporter`` exchanges the job's status with the lighthouse.
"""

from __future__ import annotations
