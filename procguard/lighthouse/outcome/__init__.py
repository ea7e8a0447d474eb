"""The authoritative record of a job's progress and outcome.

A *launch* is one run of a job. ``record`` derives the outcome from the replicas' departures. ``launch`` holds
one launch's record and tracks which replicas have the newest training state. ``launches`` assigns members and
quorums to launches. ``launchers`` answers the queries of ``procguard-run --replicas``.
"""

from __future__ import annotations
