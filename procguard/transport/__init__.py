"""Carries frames between the lighthouse, its members and guards.

Start with ``base``, which defines the interface. ``zmq`` implements it. Frames are opaque bytes here, and
``procguard.wire`` defines their meaning.
"""

from __future__ import annotations
