"""The report groups causes that differ only in numbers."""

from __future__ import annotations

import pytest

from procguard.report.builder import RecordBuilder, described
from procguard.report.totals import build_report
from procguard.wire.feed_messages import EventKind


@pytest.mark.parametrize(
    ("texts", "causes"),
    [
        (["needs 1.5 GiB of 80 at 0x7fa0", "needs 12 GiB of 80 at 0x1b"], ["needs N GiB of 80 at N"]),
        (
            ["rank 1 on a lacks shard-7.tar", "rank 1 on a lacks shard-19.tar"],
            ["rank 1 on a lacks shard-N.tar"],
        ),
        (["rank 1 on a has Xid 79", "rank 22 on b has Xid 79"], ["has Xid 79"]),
        (["error (train.py:12)", "error (train.py:13)"], ["error (train.py:12)", "error (train.py:13)"]),
    ],
)
def test_a_group_shows_the_numbers_that_its_causes_share(texts, causes):
    journal = RecordBuilder("token")
    for number, text in enumerate(texts):
        journal.started(number, ["a"], 1e9 + 10 * number)
        journal.stepped(number + 1, 1e9 + 10 * number + 1)
        journal.add(described(EventKind.FAILURE, "", ["a"], text), 1e9 + 10 * number + 2)
    assert sorted(cause.cause for cause in build_report("run", [journal.record]).causes) == causes
