"""Runs a replica's training step: joins a quorum, runs the collectives and decides whether to commit.

Start with ``machine``, the state machine that decides what a rank does next. Three threads act on that:

- ``driver`` runs on the training thread.
- ``formation`` requests quorums and configures the process group, on a background thread.
- ``abort`` handles failure notifications, on another background thread.

``replica`` adds the collectives and status queries to ``driver``.

The other modules serve these: ``heal_*``, ``state_exchange`` and ``catch_up`` bring a replica up to date,
``state_check`` and ``direct_comparison`` detect divergence, ``fence`` finds the quorum that a failure
affects, and ``stop`` and ``stop_handler`` stop gracefully. ``restart`` checks what a replica has missed, and
the rest hold a step's data and interfaces.
"""

from __future__ import annotations
