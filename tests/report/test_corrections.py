"""The record of a job without replicas matches a known course of events. Steps take 1 s."""

from __future__ import annotations

from itertools import pairwise

import pytest

from procguard.report import corrections, history
from procguard.report.builder import RecordBuilder, described
from procguard.report.facts import Facts, Saved
from procguard.report.record import LaunchRecord, NodeEvent
from procguard.report.totals import build_report
from procguard.report.writer_lease import WriterLease
from procguard.wire.feed_messages import EventCause, EventKind
from tests.report.test_accounting import attempt, lost

B_IS_LOST = described(EventKind.FAILURE, "", ["b"], "lost")._replace(cause=EventCause.UNSEEN)


def trained(token="1"):
    return attempt(RecordBuilder(token), 0, range(1, 22), 100, "abc")


def test_the_steps_between_two_polls_hide_neither_the_rollback_nor_the_detection():
    journal = trained()
    journal.add(described(EventKind.FAILURE, "", ["a"], "hung")._replace(seconds=30), 151)
    journal.started(1, "abc", 155)
    journal.stepped(28, 165, first_step=19)
    report = build_report("", [journal.record])
    assert (report.steps_lost, lost(report)) == (3, {"detection": 30, "restart": 4, "repeated": 3})


def test_an_incident_has_one_key_on_all_nodes():
    journals = trained("1"), attempt(RecordBuilder("2"), 0, [], 100, "abc")
    for journal in journals:
        journal.add(B_IS_LOST, 130)
    assert len({each.record.incidents[0].key for each in journals}) == 1


def test_a_writer_that_returns_under_its_name_blames_no_other_host():
    returned = attempt(RecordBuilder("2"), 1, [22], 130, "abc")
    assert returned.merge(trained().record)
    assert returned.record.host_failures == {"a": 1}


@pytest.mark.parametrize(
    ("ending", "expected"),
    [
        (None, {"c": 1}),
        (described(EventKind.DEPARTURE, "", ["b"], "stopped"), {"c": 1}),
        (described(EventKind.FAILURE, "", ["c"], "killed"), {"c": 1}),
        (B_IS_LOST, {"b": 1, "c": 1}),
    ],
)
def test_a_crash_counts_once_whatever_has_ended_the_attempt(ending, expected):
    journal = trained()
    crash = NodeEvent("failure", 122, ("c",), "killed", 21, journal.record.attempt, 99)
    corrections.add_node_event(journal.record, crash, is_final=False)
    if ending:
        journal.add(ending, 123)
    for _ in range(2):
        corrections.add_node_event(journal.record, crash, is_final=True)
    assert (journal.record.failures, journal.record.host_failures) == (len(expected), expected)


@pytest.mark.parametrize(("launched_at", "failures"), [(99, 0), (124, 1)], ids=["same", "replacement"])
def test_only_the_launcher_that_is_missing_can_excuse_its_loss(launched_at, failures):
    journal = trained()
    journal.add(B_IS_LOST, 130)
    departure = NodeEvent("departure", 125, ("b",), "left", 21, "", launched_at)
    for _ in range(2):
        corrections.add_node_event(journal.record, departure, is_final=False)
    assert journal.record.failures == failures


def test_a_straggler_lowers_the_goodput():
    corrections.add_straggling(record := trained().record, 5)
    report = build_report("", [record])
    assert (lost(report), report.goodput, report.reduced_s) == ({"stragglers": 5}, 0.75, 0)


def test_unsaved_steps_are_lost_once():
    corrections.set_final_step(record := trained().record, 21, 16, 122)
    report = build_report("", [record])
    assert (report.step, report.steps_lost, report.goodput) == (16, 5, 0.75)
    assert build_report("", [record, attempt(RecordBuilder("2"), 0, [17], 200).record]).steps_lost == 5


def test_the_history_of_a_month_is_bounded_and_keeps_each_small_rollback():
    points, step = [], 0
    for at in range(0, 30 * 86_400, 600):
        history.add_point(points, at, step := step + 500 + at % 7)
        if at % 86_400 == 600:
            history.add_point(points, at, step := step - 2)
    assert len(points) <= history.POINTS_MAX and (points[0], points[-1]) == ((0, 500), (at, step))
    assert [a[1] - b[1] for a, b in pairwise(points) if b[1] < a[1]] == [2] * 30


def crashed():
    journal = trained()
    journal.add(described(EventKind.FAILURE, "", ["a"], "killed"), 121)
    return journal


def test_a_restart_after_the_last_step_costs_its_time():
    (journal := crashed()).started(1, "abc", 125)
    journal.record.outcome, journal.record.updated_at = "finished", 138
    assert lost(build_report("", [journal.record])) == {"restart": 17}


def test_a_loss_during_a_restart_is_not_dated_at_its_detection():
    (journal := crashed()).add(B_IS_LOST, 136)
    assert [each.at for each in journal.record.incidents] == [121, 121]


def test_the_steps_beyond_the_checkpoint_of_a_failed_job_are_lost_once():
    record = crashed().record
    record.outcome, record.facts = "failed", Facts(checkpoint=Saved(19, 122))
    for launches in [record], [record, attempt(RecordBuilder("2"), 0, [20], 200).record]:
        report = build_report("", launches)
        assert report.steps_lost == report.incidents[0].steps_lost == 2


def test_of_two_stand_ins_the_last_to_write_continues():
    nodes, stored = [WriterLease(6), WriterLease(6)], LaunchRecord(updated_at=1)
    for now, expected in (100, False), (105, False), (106, True):
        assert [each.should_write(stored, now) for each in nodes] == [expected] * 2
    for at, each in enumerate(nodes, 106):
        each.wrote(stored := LaunchRecord(updated_at=at))
    assert [each.should_write(stored, 109) for each in nodes] == [False, True]
    stored.outcome = "stopped"
    assert not nodes[0].should_write(stored, 999)
