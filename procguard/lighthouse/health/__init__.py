"""Gray failures: replicas that send heartbeats but stop or slow down their job. This package does no I/O.

Start with ``monitor``, which connects this package to the rest of the lighthouse. ``progress`` tracks
committed steps, and ``assessment`` derives the job's health state from them. ``attribution`` finds the
replicas that caused a failed step. For that, ``probes`` tests the network, and ``batches`` checks whether the
training data is at fault. ``quarantine`` keeps faulty replicas out of quorums, and ``aborts`` unblocks the
replicas that are stuck in the failed step. ``hangs`` evicts hung replicas.
"""

from __future__ import annotations
