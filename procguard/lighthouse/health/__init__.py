"""Handles gray failures: replicas that still send heartbeats but stall or slow down their job.

This package is part of the lighthouse (the quorum server) and does no I/O.

- ``monitor`` is the entry point, and ``records`` defines the state.
- ``progress`` tracks committed steps, and ``assessment`` derives the job's health from them.
- ``attribution`` finds the cause of a failed step, using ``probes`` (network) and ``batches`` (data).
- ``review`` picks the faulty replicas, and ``quarantine`` keeps them out of quorums.
- ``hangs`` evicts hung replicas.
- ``outliers`` finds slow replicas, using ``stragglers``, and non-finite gradients.
- ``data_path`` decides when to probe.
- ``aborts`` unblocks replicas that are stuck in a failed step.
"""

from __future__ import annotations
