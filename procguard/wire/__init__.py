"""The messages that ProcGuard's processes exchange. Each is one msgpack array ``[version, kind, ...]``.

There are four protocols, all encoded and validated by ``codec``:

- ``protocol``: between the lighthouse (the quorum server) and its clients. Start reading at ``messages``.
- ``guard_messages``: between the guard (the process supervisor) and its workers.
- ``group_messages``: among the ranks of a replica group.
- ``listener_messages``: between a training process and its monitor process.
"""

from __future__ import annotations
