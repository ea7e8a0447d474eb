"""The messages that ProcGuard's processes exchange.

There are four main protocols. ``codec`` encodes their messages as msgpack arrays ``[version, kind, ...]``,
and validates them:

- ``protocol``: between the lighthouse (the quorum server) and its clients. Start reading at ``messages``.
- ``guard_messages``: between the guard (the process supervisor) and its workers.
- ``group_messages``: among the ranks of a replica group.
- ``listener_messages``: between a training process and its monitor process.

The reports in ``progress_messages`` use JSON instead. Most other modules define messages of ``protocol`` by
topic. ``capabilities`` and ``legacy`` handle peers of earlier releases.
"""

from __future__ import annotations
