"""How departures and launchers' reports decide the outcome of a job with the replica groups a and b."""

from __future__ import annotations

from itertools import permutations

import pytest

from procguard import exit_codes
from procguard.lighthouse.outcome import record as record_module
from procguard.lighthouse.outcome.record import JobRecord, awaits_main, has_succeeded, is_whole_job_stopped
from procguard.wire.messages import LeaveReason
from procguard.wire.outcome_messages import Departure, GroupReport, JobOutcome, OutcomeView


def departure_for(reason):
    return lambda group="a", step=10, **fields: Departure(group, reason, step, **fields)


finished = departure_for(LeaveReason.FINISHED)
stopped = departure_for(LeaveReason.STOPPED)
job_stopped = departure_for(LeaveReason.JOB_STOPPED)
failed = departure_for(LeaveReason.FAILED)


def record_of(*departures, step=10, replicas=2):
    record = JobRecord()
    record.step = step
    record.replicas = replicas
    for departure in departures:
        record.depart(departure)
    return record


def test_a_new_record_has_nothing_to_report():
    record = JobRecord()
    assert record.view(is_running=True) == OutcomeView()
    assert record.replicas == 0


@pytest.mark.parametrize(
    ("departures", "job", "while_running", "afterward", "is_final"),
    [
        ([failed(step=12), finished("b", step=9)], {}, "RUNNING", "FAILED", False),
        ([failed(step=12), finished("b")], {}, "FINISHED", "FINISHED", True),
        ([finished(step=9, exit_code=0)], {}, "RUNNING", "FAILED", False),
        ([finished(step=9, exit_code=0)], {"replicas": 0}, "RUNNING", "FAILED", False),
        ([finished(step=9, exit_code=0)], {"replicas": 1}, "FINISHED", "FINISHED", True),
        ([finished(step=0)], {"step": 0}, "RUNNING", "FAILED", False),
        ([finished(step=0, exit_code=0)], {"step": 0}, "FINISHED", "FINISHED", False),
        ([finished(step=1)], {"step": 0}, "FINISHED", "FINISHED", True),
        ([stopped(), failed("b")], {}, "RUNNING", "STOPPED", False),
        ([stopped()], {"replicas": 0}, "RUNNING", "STOPPED", False),
        ([stopped()], {"replicas": 1}, "STOPPED", "STOPPED", True),
        ([stopped(), stopped("b", step=9)], {}, "STOPPED", "STOPPED", True),
        ([stopped(), stopped("b", has_returned=True)], {}, "RUNNING", "STOPPED", False),
        ([stopped(step=9), stopped("b", step=9)], {}, "RUNNING", "FAILED", False),
        ([job_stopped()], {}, "STOPPED", "STOPPED", True),
        ([job_stopped()], {"replicas": 0}, "STOPPED", "STOPPED", False),
        ([job_stopped(step=9)], {}, "RUNNING", "FAILED", False),
    ],
)
def test_only_graceful_departures_at_the_newest_step_end_a_job(
    departures, job, while_running, afterward, is_final
):
    record = record_of(*departures, **job)
    view = record.view(is_running=True)
    assert (view.outcome.name, view.is_final) == (while_running, is_final)
    assert record.view(is_running=False).outcome.name == afterward
    assert is_whole_job_stopped(view) == (is_final and departures == [job_stopped()])


@pytest.mark.parametrize(
    ("last", "new", "stays"),
    [
        (finished(), failed(), False),
        (finished(exit_code=1, has_returned=True), failed(), True),
        (finished(exit_code=1, has_returned=True), finished(step=9), True),
        (finished(exit_code=1, has_returned=True), finished(), False),
        (stopped(exit_code=1, has_returned=True), failed(), False),
        (finished(exit_code=0), finished(), True),
        (finished(exit_code=0), finished(exit_code=0), False),
        (finished(exit_code=0, has_returned=True), finished(), False),
        (finished(exit_code=0, has_returned=True, is_main=True), finished(), True),
        (finished(exit_code=0, has_returned=True, is_main=True), finished(step=11), False),
        (finished(step=9, exit_code=0, has_returned=True, is_main=True), failed(step=9), False),
    ],
)
def test_a_later_departure_cannot_undo_a_finish_or_a_saved_model(last, new, stays):
    new = new._replace(attempt="second")
    assert record_of(last, new).departures["a"] == (last if stays else new)


@pytest.mark.parametrize(("roles", "is_main"), [((True, False, None), True), ((False, None), False)])
def test_a_group_has_the_main_process_if_any_of_its_ranks_is_it(roles, is_main):
    for order in permutations(roles):
        direct, reported, restored = record_of(), record_of(), record_of()
        for role in order:
            direct.depart(finished(is_main=role))
            reported.report(GroupReport("a", departure=finished(is_main=role)))
            restored.restore(OutcomeView(departures=(finished(is_main=role),)))
        assert direct.finishers == reported.finishers == restored.finishers == [finished(is_main=is_main)]


@pytest.mark.parametrize(
    ("last", "options", "expected"),
    [
        (finished(), {}, finished(exit_code=exit_codes.FAILED)),
        (finished(exit_code=7), {"revoke_finish": True}, failed(exit_code=7)),
        (stopped(exit_code=0), {"revoke_finish": True}, stopped(exit_code=0)),
    ],
)
def test_a_restart_settles_the_last_departure(last, options, expected):
    record = record_of(last)
    for group in "ab":
        record.restarted(group, **options)
    assert record.departures == {"a": expected._replace(has_returned=True)}


@pytest.mark.parametrize(
    ("recorded", "report", "expected"),
    [
        ([], {"exit_code": 1}, failed(step=0)),
        ([], {"exit_code": 0, "step": 12}, finished(step=12)),
        ([], {"exit_code": 1, "departure": finished("b")}, failed(step=0)),
        ([stopped(has_returned=True)], {"exit_code": 1, "step": 4}, failed(step=4)),
        ([stopped()], {"exit_code": 0, "step": 4}, stopped()),
        ([failed()], {"exit_code": 1, "departure": stopped()}, stopped()),
        ([failed()], {"exit_code": 1, "departure": stopped(has_returned=True)}, stopped()),
        ([failed()], {"exit_code": exit_codes.STOPPED}, failed()),
        ([finished()], {"exit_code": 1, "departure": failed()}, finished()),
        ([finished()], {"exit_code": 1}, finished()),
        ([finished()], {"exit_code": exit_codes.STOPPED}, stopped()),
        ([finished()], {"exit_code": exit_codes.STOPPED, "departure": finished()}, finished()),
        ([failed()], {"departure": stopped(attempt="second")}, stopped(attempt="second")),
    ],
)
def test_a_launchers_report_settles_why_a_group_has_left(recorded, report, expected):
    record, report = record_of(*recorded), GroupReport("a", **report)
    for _ in range(2):
        record.report(report)
        assert record.departures["a"] == expected._replace(exit_code=report.exit_code)
    assert ("b" in record.departures) == (report.departure == finished("b"))


def test_launchers_supply_the_step_only_until_a_replica_joins():
    record = JobRecord()
    for step, expected in [(None, 0), (5, 5), (3, 5)]:
        record.report(GroupReport("a", step=step))
        assert record.step == expected
    record.has_members = True
    record.report(GroupReport("a", step=9))
    assert record.step == 5


def test_a_job_is_not_stopped_while_a_node_would_restart_a_stopped_group():
    record = record_of(stopped(), stopped("b"))
    record.report(GroupReport("a"))
    record.report(GroupReport("a", is_signaled=True), node_rank=1)
    assert not record.is_final
    record.report(GroupReport("a", is_signaled=True), node_rank=0)
    assert record.is_final


def test_only_the_newest_groups_are_kept(monkeypatch):
    monkeypatch.setattr(record_module, "GROUPS_KEPT_MAX", 2)
    assert list(record_of(*map(failed, "abc")).departures) == ["b", "c"]


def test_a_rollback_reopens_the_job_and_adds_up_its_lost_steps():
    record = record_of(job_stopped(), finished("b", step=7), stopped("c", step=6))
    for step in (10, 7):  # a replica that only catches up
        record.resumed(step)
        assert record.is_final and record.step == 10
    record.resumed(7, lost=3)
    assert [*record.departures.values()] == [failed(), failed("b", step=7), stopped("c", step=6)]
    record.resumed(8)
    assert record.step == 8
    record.resumed(1, lost=7, why="a fire")
    view = record.view(is_running=True)
    assert view._replace(last_loss="") == OutcomeView(step=1, lost_steps=10)
    assert "step 8" in view.last_loss and "a fire" in view.last_loss


@pytest.mark.parametrize("departure", [finished(exit_code=0), job_stopped(), stopped()])
def test_a_new_lighthouse_gets_the_same_view_from_launchers_in_any_order(departure):
    known = record_of(departure).view(is_running=True)._replace(lost_steps=3, last_loss="a fire")
    earlier = OutcomeView(step=4, lost_steps=1, departures=(departure._replace(exit_code=None),))
    for views in permutations([known, earlier]):
        record = record_of(step=0)
        for view in views:
            record.restore(view)
        assert record.view(is_running=True) == known
    record = record_of(step=2)
    record.restore(known, has_trained=True)
    assert record.step == 2


def test_a_restored_exit_code_does_not_depend_on_a_stated_role():
    record = record_of(finished(is_main=True))
    record.restore(OutcomeView(departures=(finished(exit_code=0),)))
    assert record.finishers == [finished(exit_code=0, is_main=True)]


@pytest.mark.parametrize(
    ("roles", "codes", "awaited", "facts"),
    [
        ((None, None), (None, None), "ab", set()),
        ((None, False), (None, 0), "", {"succeeded"}),
        ((None, None), (None, 1), "a", set()),
        ((True, None), (None, None), "a", {"awaits main"}),
        ((True, None), (None, 0), "a", {"awaits main", "lacks only main"}),
        ((True, False), (1, 0), "", {"lacks only main"}),
        ((True, False), (0, 1), "", {"succeeded"}),
        ((False, False), (0, 0), "", {"awaits main", "lacks only main"}),
    ],
)
def test_the_main_process_decides_the_success_of_a_finished_job(roles, codes, awaited, facts):
    groups = zip("ab", roles, codes, strict=True)
    record = record_of(*(finished(group, is_main=role, exit_code=code) for group, role, code in groups))
    view = record.view(is_running=True)
    assert "".join(filter(record.awaits_exit_of, "abc")) == awaited
    assert has_succeeded(view.departures) == ("succeeded" in facts)
    assert record.lacks_only_main == ("lacks only main" in facts)
    assert awaits_main(view) == ("awaits main" in facts)
    assert not awaits_main(view._replace(outcome=JobOutcome.STOPPED))


@pytest.mark.parametrize(
    ("essential", "other"),
    [(finished(is_main=True, exit_code=1), finished), (job_stopped(exit_code=1), stopped)],
)
def test_a_view_lists_the_decisive_departures_first_because_it_is_cut_short(essential, other):
    expected = essential, other("z", exit_code=0), other("y"), other("x", exit_code=1)
    assert record_of(*reversed(expected)).view(is_running=True).departures == expected
