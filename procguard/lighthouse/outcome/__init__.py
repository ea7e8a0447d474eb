"""The authoritative record of a job's progress and outcome.

``record`` turns departures into an outcome, ``launch`` also tracks which replicas hold the state,
``launches`` assigns members and quorums to launches, and ``launchers`` answers ``procguard-run --replicas``.
"""

from __future__ import annotations
