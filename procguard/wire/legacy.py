"""Recognizes peers of release b3093b4, which silently drop messages with fields added in later releases.

That release uses the same protocol version number, so it is identified by the length of its records.
"""

from __future__ import annotations

from msgspec import MsgspecError, Raw, msgpack

from procguard.wire.messages import Heartbeat, Hello, Rejected, Rejection
from procguard.wire.protocol import KIND_OF, PROTOCOL_VERSION
from procguard.wire.snapshot_messages import Snapshot, SnapshotRequest

LIGHTHOUSE_PROBE = msgpack.encode([PROTOCOL_VERSION, KIND_OF[SnapshotRequest], "\0version"])
"""A lighthouse of any release answers this with an empty ``Snapshot``."""
GUARD_PROBE = msgpack.encode([PROTOCOL_VERSION, KIND_OF[Heartbeat], bytes(16), [0, 0], False, False, 0, 0, 0])
"""A guard of any release answers this heartbeat from an unknown process with ``HelloWanted``."""

_LEGACY_RECORDS = {
    KIND_OF[Hello]: (Hello._fields.index("process"), 4),
    KIND_OF[Snapshot]: (Snapshot._fields.index("settings"), 5),
}
"""By message kind: the index of a nested record, and how many fields that record has in release b3093b4."""
_split = msgpack.Decoder(list[Raw]).decode


def is_legacy(frame: bytes) -> bool:
    """Return whether ``frame`` is a ``Hello`` or ``Snapshot`` from release b3093b4."""
    try:
        _, kind, *fields = _split(frame)
        index, length = _LEGACY_RECORDS[msgpack.decode(kind, type=int)]
        return len(_split(fields[index])) == length
    except (MsgspecError, LookupError, ValueError, RecursionError):
        return False


def version_mismatch(peer: str) -> str:
    """Describe the mismatch and the upgrade step for ``peer``, such as ``"the lighthouse"``."""
    return (
        f"version mismatch: {peer} runs ProcGuard b3093b4, which cannot communicate with later releases. "
        f"Upgrade ProcGuard for {peer} and restart it (see docs/deployment/upgrading.md)"
    )


def reject_legacy(role: str, hello: Hello) -> Rejected:
    """Return a rejection that release b3093b4 can decode and show. ``role`` is "replica" or "worker"."""
    return Rejected(Rejection.UNSUPPORTED, version_mismatch(f"{role} {hello.replica_id!r}"), "", 0)
