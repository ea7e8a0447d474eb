"""``NoticeLog``, the lighthouse's bounded log of failure notifications (notices).

A flush publishes the new notices as one numbered batch. A reader passes the number of the last batch that it
received, and the log replays the notices that the reader has missed.
"""

from __future__ import annotations

import pytest

from procguard.lighthouse import notices as module
from procguard.lighthouse.notices import BATCHES_MAX, NoticeLog
from procguard.wire.messages import Cause, CauseKind, Incarnation, Notice

EPOCH = 7
DEAD = Cause(CauseKind.PROCESS_EXIT, signal=9)


def notice(replica_id: str, number: int = 1) -> Notice:
    return Notice(replica_id, Incarnation(EPOCH, number), DEAD, step=3)


def log_of(*batches: tuple[Notice, ...]) -> NoticeLog:
    log = NoticeLog()
    for now, batch in enumerate(batches, 1):
        for one in batch:
            log.add(one)
        assert log.flush(EPOCH, float(now)) is not None
    return log


def test_a_flush_without_new_notices_returns_no_batch() -> None:
    log = NoticeLog()
    assert log.flush(EPOCH, 1.0) is None
    assert log.seq == 0


def test_a_flush_returns_all_new_notices_as_one_batch_with_the_next_number() -> None:
    log = NoticeLog()
    log.add(notice("a"))
    log.add(notice("b"))
    assert log.flush(EPOCH, 1.0)[:3] == (EPOCH, 1, (notice("a"), notice("b")))
    assert log.flush(EPOCH, 2.0) is None
    log.add(notice("c"))
    assert log.flush(EPOCH, 3.0)[:3] == (EPOCH, 2, (notice("c"),))
    assert log.seq == 2


def test_missed_notices_are_replayed_in_order() -> None:
    log = log_of((notice("a"), notice("b")), (notice("c"),), (notice("a", 2),))
    assert log.since(1, EPOCH, same_epoch=True)[:3] == (EPOCH, 3, (notice("c"), notice("a", 2)))
    assert log.since(0, EPOCH, same_epoch=True).notices == (
        notice("a"),
        notice("b"),
        notice("c"),
        notice("a", 2),
    )
    assert log.since(3, EPOCH, same_epoch=True)[:3] == (EPOCH, 3, ())


def test_a_reader_from_before_a_lighthouse_restart_gets_the_last_notice_of_each_replica() -> None:
    log = log_of((notice("a"), notice("b")), (notice("a", 2),))
    assert log.since(2, EPOCH, same_epoch=False)[:3] == (EPOCH, 2, (notice("b"), notice("a", 2)))


def test_a_reader_with_a_batch_number_that_is_too_high_gets_the_last_notice_of_each_replica() -> None:
    log = log_of((notice("a"),))
    assert log.since(99, EPOCH, same_epoch=True)[:3] == (EPOCH, 1, (notice("a"),))


def test_a_notice_is_not_replayed_before_it_is_flushed() -> None:
    log = log_of((notice("a"),))
    log.add(notice("b"))
    assert log.since(0, EPOCH, same_epoch=True)[:3] == (EPOCH, 1, (notice("a"),))


def test_a_reader_whose_missed_batches_were_dropped_gets_the_last_notice_of_each_replica() -> None:
    log = log_of(*[(notice(f"r{number % 50:02d}", number),) for number in range(BATCHES_MAX + 50)])
    assert len(log.since(50, EPOCH, same_epoch=True).notices) == BATCHES_MAX
    beyond = log.since(49, EPOCH, same_epoch=True)
    assert beyond.seq == BATCHES_MAX + 50
    assert sorted(n.replica_id for n in beyond.notices) == [f"r{number:02d}" for number in range(50)]
    assert min(n.incarnation.number for n in beyond.notices) == BATCHES_MAX


def test_latest_for_returns_the_latest_notice_of_a_replica_even_before_a_flush() -> None:
    log = log_of((notice("a"),), (notice("a", 5),))
    assert log.latest_for("a") == notice("a", 5)
    assert log.latest_for("b") is None
    log.add(notice("b"))
    assert log.latest_for("b") == notice("b"), "available before it is published"


def test_the_last_notice_is_kept_for_a_limited_number_of_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "REPLICAS_MAX", 3)
    log = log_of((notice("a"), notice("b"), notice("c")), (notice("a", 2),), (notice("d"),))
    assert [name for name in "abcd" if log.latest_for(name)] == ["a", "c", "d"], (
        "the oldest notice goes first"
    )


def test_newest_returns_the_requested_number_of_notices_starting_with_the_most_recent() -> None:
    log = log_of((notice("a"), notice("b")), (notice("c"), notice("d")), (notice("e"),))
    assert [n.replica_id for _, n in log.newest(4)] == ["e", "d", "c", "b"]
    assert [when for when, _ in log.newest(3)] == [3.0, 2.0, 2.0]
    assert log.newest(0) == []
