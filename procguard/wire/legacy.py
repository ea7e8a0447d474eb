"""Understands what earlier releases send.

Release b3093b4 is incompatible, so the user is told to upgrade it. It has the same protocol version number as
later ones, but silently drops messages that have extra fields. It can be recognized only by the number of
fields in its own messages.

A lighthouse of release f66c57f3 describes causes only in words. This module alone interprets them.

Both releases are named by their Git commits.
"""

from __future__ import annotations

import re

from msgspec import MsgspecError, Raw, msgpack

from procguard.wire.feed_messages import EventCause, EventKind, FeedEvent
from procguard.wire.messages import Heartbeat, Hello, Rejected, Rejection
from procguard.wire.protocol import KIND_OF, PROTOCOL_VERSION
from procguard.wire.rendezvous_messages import CancelCause, CancelKind
from procguard.wire.snapshot_messages import Snapshot, SnapshotRequest

LIGHTHOUSE_PROBE = msgpack.encode([PROTOCOL_VERSION, KIND_OF[SnapshotRequest], "\0version"])
"""A status request that every release of the lighthouse (the quorum server) replies to."""
GUARD_PROBE = msgpack.encode([PROTOCOL_VERSION, KIND_OF[Heartbeat], bytes(16), [0, 0], False, False, 0, 0, 0])
"""A dummy heartbeat that every release of the guard (the process supervisor) replies to."""

_LEGACY_RECORDS = {
    KIND_OF[Hello]: (Hello._fields.index("process"), 4),
    KIND_OF[Snapshot]: (Snapshot._fields.index("settings"), 5),
}
"""Maps a message type to the index of a field that holds a tuple, and that tuple's length in b3093b4."""
_EVENT_CAUSES = {
    "exited with code 143 (rank ": EventCause.RANK_TERMINATED,
    "exited ": EventCause.EXIT_CODE,
    "did not come back": EventCause.NOT_BACK,
}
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
    """Return an error message that tells the user to upgrade ``peer``, such as ``"the lighthouse"``."""
    return (
        f"version mismatch: {peer} runs ProcGuard b3093b4, which cannot communicate with later releases. "
        f"Upgrade ProcGuard for {peer} and restart it (see docs/deployment/upgrading.md)"
    )


def reject_legacy(role: str, hello: Hello) -> Rejected:
    """Return a rejection that release b3093b4 can decode and show. ``role`` is "replica" or "worker"."""
    return Rejected(Rejection.UNSUPPORTED, version_mismatch(f"{role} {hello.replica_id!r}"), "", 0)


def cancel_cause_of(text: str) -> CancelCause:
    """Derive why a rendezvous round was canceled from the words of an earlier lighthouse."""
    if match := re.match(r"workers failed on (\S+): ", text):
        return CancelCause(CancelKind.WORKER_FAILED, match[1])
    if match := re.match(r"(\S+) was lost: (left)?", text):
        return CancelCause(CancelKind.NODE_LEFT if match[2] else CancelKind.NODE_LOST, match[1])
    return CancelCause()


def with_cause(event: FeedEvent) -> FeedEvent:
    """Return ``event``, with the ``cause`` of a failure derived from its text if it has none."""
    if event.cause is not None or event.kind is not EventKind.FAILURE:
        return event
    causes = (cause for prefix, cause in _EVENT_CAUSES.items() if event.text.startswith(prefix))
    return event._replace(cause=next(causes, EventCause.OTHER))
