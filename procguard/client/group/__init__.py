"""Combines the ranks of a replica group: one quorum request and one commit decision for all of them.

Read ``core`` first: it makes the decisions, without I/O. ``service`` runs that logic as a server in rank 0's
listener process, and ``client`` is each rank's connection to the server. The messages are in
``procguard.wire.group_messages``.
"""

from __future__ import annotations
