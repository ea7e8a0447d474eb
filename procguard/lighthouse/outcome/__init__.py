"""Tracks how far a job has trained, and whether it finished, was stopped or failed.

A *launch* is one run of a job, including all restarts of its replicas.

- ``record`` derives a launch's outcome from the reasons why its replicas left.
- ``launch`` tracks which replicas have the newest training state.
- ``launches`` decides which launch a replica belongs to.
- ``quorum_gate`` delays or rejects a quorum that would lose steps, or train after the job has ended.
- ``obsolete`` decides which replicas can be stopped once it has ended.
- ``launchers`` reports the outcome to the ``procguard-run --replicas`` process on each node.
- ``remarks`` adds lines for their consoles, about what others have done to the job.
"""

from __future__ import annotations
