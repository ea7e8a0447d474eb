"""The lighthouse: a server that tracks replicas, forms quorums and broadcasts failures.

Start reading at ``core``, the state machine that makes every decision and performs no I/O. ``service`` is the
event loop around it, and ``cli`` is the ``procguard-lighthouse`` command.
"""

from __future__ import annotations
