"""The messages between ProcGuard's processes. Each is one msgpack array ``[version, kind, ...]``.

Start with ``messages``, which declares the messages between members and the lighthouse, with the bounds of
each field. ``rendezvous_messages`` (elastic agents) and ``snapshot_messages`` (dashboards) belong to the same
protocol. The ``protocol`` module lists all of that protocol's messages. ``guard_messages`` (guard and
workers), ``group_messages`` (the ranks of a replica group) and ``listener_messages`` (a trainer and its
monitor process) are three smaller protocols. ``codec`` encodes and decodes all four, and raises only
``ProtocolError`` for invalid input from a peer.
"""

from __future__ import annotations
