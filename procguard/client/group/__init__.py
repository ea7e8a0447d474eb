"""Coordinates the ranks of a replica group, so that they join quorums and commit steps as one replica.

``core`` holds the logic, without I/O; read it first. ``service`` runs it as a server in rank 0's listener (a
monitor subprocess), and ``client`` is each rank's connection to that server. ``decisions`` is a write-ahead
log that outlives the server. The messages are in ``procguard.wire.group_messages``.
"""

from __future__ import annotations
