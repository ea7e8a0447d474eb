"""LogSender, which uploads a remote worker's output in chunks to the guard (ProcGuard's process supervisor).

The guard is a fake that stores at most ``capacity`` bytes per request.
"""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from procguard.errors import GuardUnreachable
from procguard.guard.remote.messages import LogEnd
from procguard.guard.remote_agent.log_sender import CHUNK_BYTES, NO_PROGRESS_RETRY_S, LogSender
from procguard.process.log_offsets import LogPart

LOGS = {"stdout": b"o" * (2 * CHUNK_BYTES + 1), "stderr": b"e"}


class FakeLink:
    """A guard that stores at most ``capacity`` bytes per request, or is unreachable if that is None."""

    def __init__(self, capacity):
        self.capacity, self.logs = capacity, dict.fromkeys(LOGS, b"")

    def post(self, path, body, kind, content_type):
        if self.capacity is None:
            raise GuardUnreachable("down")
        stream = path.partition("?")[0].rpartition("/")[2]
        assert f"offset={len(self.logs[stream])}&" in path
        self.logs[stream] += body[: self.capacity]
        return LogEnd(end=len(self.logs[stream]))


def registered_sender(link):
    def read_log(worker_id, stream, offset, size):
        return LogPart(offset, LOGS[stream][offset : offset + size], len(LOGS[stream]))

    sender = LogSender(SimpleNamespace(read_log=read_log, advance_log=lambda *_: None), "w0", link)
    sender.resume_from(dict.fromkeys(LOGS, 0))
    return sender


@pytest.mark.parametrize("capacity", [CHUNK_BYTES, CHUNK_BYTES // 2])
def test_sender_reports_that_it_has_more_to_send_until_the_guard_has_received_all_output(capacity):
    sender = registered_sender(link := FakeLink(capacity))
    for _ in range(6):
        sender.send("launcher")
        assert sender.can_send_more == (link.logs != LOGS)
    assert link.logs == LOGS


def test_all_output_is_delivered_after_the_guard_was_unreachable_and_then_had_a_full_disk():
    sender = registered_sender(link := FakeLink(None))
    with pytest.raises(GuardUnreachable):
        sender.send("launcher")
    link.capacity = 0
    assert (sender.send("launcher"), sender.can_send_more) == (NO_PROGRESS_RETRY_S, False)
    link.capacity = CHUNK_BYTES
    for _ in range(3):
        sender.send("launcher")
    assert link.logs == LOGS
