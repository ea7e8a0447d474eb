"""A guard's worker, seen from inside: it sends heartbeats and carries out commands.

``heartbeat`` has ``Heart``; open it first. ``session`` is the conversation, without I/O.
"""

from __future__ import annotations
