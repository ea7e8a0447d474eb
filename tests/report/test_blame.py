"""The report names the host at fault in a replica that spans two hosts, whichever rank is seen to end."""

from __future__ import annotations

from itertools import permutations

import msgspec
import pytest

from procguard.report.accounting import LOST_UNSEEN, Entry, apply
from procguard.report.record import INTERNAL_ERROR, LaunchRecord
from procguard.report.totals import build_report
from procguard.wire.feed_messages import EventKind, FeedEvent
from procguard.wire.legacy import with_cause


def event(kind, host, text):
    """As the last release sends it."""
    return with_cause(FeedEvent(kind, 5, "a", (host,), text))


TRAINING = (
    FeedEvent(EventKind.JOIN, 0, "a", ("faulty", "healthy"), "1.1"),
    FeedEvent(EventKind.QUORUM),
    FeedEvent(EventKind.COMMIT, 5),
)
TERMINATED = event(EventKind.FAILURE, "healthy", "exited with code 143 (rank 1)")
KILLED = event(EventKind.FAILURE_ORIGIN, "faulty", "rank 0 (faulty) was killed by SIGKILL")
LEFT = event(EventKind.DEPARTURE_ORIGIN, "faulty", "faulty received SIGTERM")
TIMED_OUT = event(EventKind.FAILURE, "faulty", "heartbeat timed out (rank 0)")
LOST_PEER = event(EventKind.NOTE, "faulty", "the failed ranks only lost their connection to a peer")


def account(*events, feed="first"):
    record = LaunchRecord()
    for number, each in enumerate((*TRAINING, *events), 1):
        apply(record, Entry("first" if each in TRAINING else feed, number, float(number), each))
        record = msgspec.json.decode(msgspec.json.encode(record), type=LaunchRecord)
    incidents = [(each.kind, each.hosts, each.root_cause or each.cause) for each in record.incidents]
    return record.failures, record.host_failures, incidents


def one_failure(cause, host="faulty"):
    return 1, {host: 1}, [("failure", (host,), cause)]


@pytest.mark.parametrize("events", list(permutations([TERMINATED, KILLED])))
def test_a_terminated_rank_is_not_blamed_for_the_crash_that_its_launcher_reports(events):
    assert account(*events) == one_failure(KILLED.text)


@pytest.mark.parametrize("events", list(permutations([TERMINATED, LEFT, LOST_PEER])))
def test_the_preemption_of_one_node_is_a_departure_of_that_node(events):
    assert account(*events) == (0, {}, [("departure", ("faulty",), "left (faulty received SIGTERM)")])


@pytest.mark.parametrize("cause", [TERMINATED.text, "exited with code 1 (rank 1)"])
def test_the_diagnosed_host_is_blamed_even_if_a_rank_on_another_host_exited_first(cause):
    note = event(EventKind.NOTE, "healthy", "rank 0 raised OSError")._replace(culprits=("faulty",))
    origin = event(EventKind.FAILURE_ORIGIN, "healthy", "rank 2 lost its peer")
    for events in permutations([event(EventKind.FAILURE, "healthy", cause), origin, note]):
        assert account(*events) == one_failure(note.text)


def test_an_internal_error_counts_against_no_host():
    note = event(EventKind.NOTE, "healthy", f"{INTERNAL_ERROR} on rank 1")
    for events in permutations([event(EventKind.FAILURE, "healthy", "exited with code 1"), note]):
        assert account(*events) == (1, {}, [("failure", (), note.text)])


def test_an_exit_that_no_launcher_explains_is_a_failure_of_its_own_host():
    assert account(TERMINATED) == one_failure(TERMINATED.text, "healthy")


@pytest.mark.parametrize("origin", [KILLED, LEFT])
def test_an_origin_does_not_replace_a_cause_that_the_lighthouse_has_seen(origin):
    assert account(TIMED_OUT, origin) == one_failure(TIMED_OUT.text)


def test_terminating_the_rank_that_waited_for_a_lost_node_is_not_a_second_failure():
    assert account(TIMED_OUT, TERMINATED) == one_failure(TIMED_OUT.text)


def test_after_a_takeover_the_host_that_did_not_reconnect_is_blamed():
    partly_back = event(EventKind.FAILURE, "healthy", "did not come back after the lighthouse restarted")
    assert account(partly_back, feed="second") == one_failure(LOST_UNSEEN)


def test_a_takeover_adds_no_failure_for_a_replica_that_is_already_waiting_for_a_lost_node():
    partly_back = event(EventKind.FAILURE, "healthy", "did not come back after the lighthouse restarted")
    origin = event(EventKind.FAILURE_ORIGIN, "faulty", "faulty was lost")
    assert account(TIMED_OUT, partly_back, TERMINATED, origin) == one_failure(TIMED_OUT.text)


@pytest.mark.parametrize("order", [1, -1])
def test_the_errors_on_a_surviving_host_are_not_the_root_cause_of_a_lost_one(order):
    partly_back = event(EventKind.FAILURE, "healthy", "did not come back after the lighthouse restarted")
    events = partly_back, LOST_PEER._replace(hosts=("healthy",))
    assert account(*events[::order], feed="second") == one_failure(LOST_UNSEEN)


@pytest.mark.parametrize(
    ("cause", "expected"),
    [
        ("killed by SIGKILL (rank {0})", ["killed by SIGKILL"]),
        ("exited with code 1 (rank {0}: KeyError)", ["exited with code 1 (KeyError)"]),
        ("rank {0} on n{0} raised KeyError in f (a.py:3)", ["raised KeyError in f (a.py:3)"]),
        ("rank 0 (n{0}) was killed by SIGSEGV", ["was killed by SIGSEGV"]),
        ("killed by SIGKILL (rank 1)", ["killed by SIGKILL (rank 1)"]),
        ("rank 0 on n raised in a.py:{0}", [f"rank 0 on n raised in a.py:{line}" for line in range(3)]),
    ],
)
def test_one_cause_on_several_ranks_and_hosts_is_one_root_cause(cause, expected):
    record = LaunchRecord()
    for nth in range(3):
        apply(record, Entry("first", nth + 1, 1.0, event(EventKind.FAILURE, f"n{nth}", cause.format(nth))))
    causes = build_report("", [record]).causes
    assert [each.cause for each in causes] == expected
    assert [host for each in causes for host in each.hosts] == ["n0", "n1", "n2"]


@pytest.mark.parametrize(("launcher", "blamed"), [("new", ["faulty"]), ("old", ["faulty", "healthy"])])
def test_the_lighthouses_host_is_blamed_alone_if_its_launcher_was_replaced(launcher, blamed):
    record = LaunchRecord()
    for number, each in enumerate(TRAINING, 1):
        apply(record, Entry("first", number, float(number), each, ("old", "faulty")))
    apply(record, Entry("second", 1, 9.0, TRAINING[0]._replace(text="2.1"), (launcher, "faulty")))
    assert [*record.host_failures] == blamed
