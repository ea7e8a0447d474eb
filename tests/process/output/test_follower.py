"""``LogFollower``, which reads a growing log like ``tail -f``, tested with an in-memory log."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from procguard.process.log_offsets import LogPart
from procguard.process.output import follower as module
from procguard.process.output.follower import LogFollower


@pytest.fixture
def log(monkeypatch):
    """An in-memory log with a virtual clock. Bytes before ``start`` have been rotated out."""
    log = SimpleNamespace(content=b"", start=0, now=0.0)

    def read(offset, size):
        offset = max(offset, log.start)
        return LogPart(offset, log.content[offset : offset + size], len(log.content))

    log.read = read
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: log.now))
    return log


@pytest.mark.parametrize(("renew_hold", "expected"), [(False, [b"two", b""]), (True, [b"", b"two"])])
def test_incomplete_line_is_buffered_and_returned_after_a_timeout(log, renew_hold, expected):
    """With ``renew_hold``, the timeout restarts whenever the incomplete line grows."""
    follower = LogFollower("w", log.read, 100, hold_s=1.0, renew_hold=renew_hold)
    log.content = b"one\ntw"
    assert [follower.poll(), follower.poll(), follower.offset] == [b"one\n", b"", 4]
    log.content, log.now = b"one\ntwo", 1.0
    first = follower.poll()
    log.now = 2.0
    assert [first, follower.poll()] == expected


def test_flush_returns_whole_lines_even_if_a_read_ends_in_the_middle_of_a_line(log):
    log.content = b"one\ntwo\nend"
    follower = LogFollower("w", log.read, 6, hold_s=1.0)
    assert [follower.poll(flush=True) for _ in range(4)] == [b"one\n", b"two\n", b"end", b""]


def test_unread_output_that_log_rotation_discarded_is_skipped_with_one_warning(log, caplog):
    follower = LogFollower("w", log.read, 2)
    log.content, log.start = b"0123456789", 3
    assert follower.poll() == b"34"
    log.start = 8
    assert (follower.poll(), follower.offset) == (b"89", 10)
    assert [record.args for record in caplog.records] == [("w", 3)]
