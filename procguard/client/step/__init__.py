"""Runs a replica's training step: joins a quorum, runs the collectives and decides whether to commit.

Start with ``machine``, the state machine that makes all decisions. Three modules carry them out:

- ``driver`` runs on the training thread.
- ``formation`` requests quorums and configures the process group, on a background thread.
- ``abort`` handles failure notifications, on another background thread.

``replica`` adds the collectives and status queries to ``driver``.
"""

from __future__ import annotations
