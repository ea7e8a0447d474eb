"""The one record of how far a job has come and how it ended.

``record`` turns departures into an outcome, ``launch`` adds which replicas hold the state, ``launches``
assigns members and quorums to launches, and ``launchers`` answers ``procguard-run --replicas``.
"""

from __future__ import annotations
