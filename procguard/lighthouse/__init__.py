"""The lighthouse: a server that tracks replicas, forms quorums and broadcasts failures.

Start reading at ``core``, the state machine that turns messages and timeouts into decisions, without I/O.
``service`` is the event loop around it, and ``cli`` is the ``procguard-lighthouse`` command.
"""

from __future__ import annotations
