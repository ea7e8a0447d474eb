"""The record that a launcher builds from a real lighthouse's feed, in virtual time. Steps take 1 s."""

from __future__ import annotations

from copy import deepcopy

import msgspec
import pytest

from procguard.cli.incidents import row
from procguard.client.step.heal_plan import recovery_plan
from procguard.lighthouse.incidents import feed
from procguard.report import accounting, history
from procguard.report.builder import RecordBuilder, described
from procguard.report.console.replicas import ReplicaLines
from procguard.report.console.wording import Errors
from procguard.report.totals import build_report, losses
from procguard.wire.codec import decode, encode
from procguard.wire.divergence import OUTVOTED_MARKER, StateChecksum, append_checksum
from procguard.wire.feed_messages import EventCause, EventKind, FeedRequest
from procguard.wire.legacy import with_cause
from procguard.wire.messages import Cause, CauseKind, LeaveReason, Obituary, Phase, StopScope
from tests.lighthouse.health.training_job import ERROR, TrainingJob
from tests.lighthouse.scenario import KILLED

STACK = '  File "train.py", line 7, in main\n  File "/usr/lib/python3.11/queue.py", line 171, in get\n'


class ReportedJob(TrainingJob):
    def __init__(self, names="abc", min_replicas=1):
        super().__init__(names, min_replicas=min_replicas)
        self.journal = RecordBuilder("first")
        self.commit(11)

    def new_trainer(self, name, **traits):
        trainer = super().new_trainer(name, **traits)
        trainer.process = trainer.process._replace(host=f"node-{name}")
        return trainer

    def ask(self, **fields):
        request = FeedRequest(self.job().job_id, "first", "", 0, self.now, True, False, ())._replace(**fields)
        return decode(encode(self.send(b"launcher", request)[-1].message))

    def report(self, journal=None, **fields):
        journal, has_more = journal or self.journal, True
        while has_more:
            answer = self.ask(feed=journal.cursor[0], position=journal.cursor[1], **fields)
            journal.receive(answer, 1000 + self.now)
            has_more = answer.has_more
        return build_report("", [journal.record])

    def regroup(self, names):
        self.request(*names, failed=True)
        self.await_quorum()

    def bring_back(self, name):
        self.join(name, phase=Phase.COMPUTE)
        self.request(name)
        self.commit()


def lost(report):
    return {name: round(seconds, 1) for name, seconds in report.lost_by_category.items() if seconds >= 0.05}


def test_a_clean_run_with_a_declared_pause_loses_nothing():
    job = ReportedJob()
    job.set_phase("abc", Phase.PAUSED)
    job.commit(seconds=30)
    for name in "abc":
        job.leave(name, 12, LeaveReason.FINISHED)
    report = job.report()
    assert (report.step, report.incidents, report.lost_s, report.goodput) == (12, [], 0, 1)


@pytest.mark.parametrize("page_max", [2, feed.PAGE_MAX])
def test_a_lost_node_costs_the_discarded_step_detection_restart_and_healing(monkeypatch, page_max):
    monkeypatch.setattr(feed, "PAGE_MAX", page_max)
    job = ReportedJob()
    job.advance(0.51)
    job.silence("c")
    job.advance(2.99)
    job.regroup("ab")
    job.commit(5)
    job.bring_back("c")
    source = job.members[recovery_plan(job.quorum, "c", 0, False).source]
    job.commit(seconds=4)
    report = job.report()
    assert lost(report) == {"repeated": 0.5, "detection": 1, "restart": 2, "healing": 3}
    assert report.goodput == pytest.approx((11 + 6 * 2 / 3) / 23.5)
    assert losses(report)["Fewer replicas"] == pytest.approx(6 / 3)
    assert sum(losses(report).values()) == pytest.approx((1 - report.goodput) * report.observed_s)
    (one,) = report.incidents
    assert (one.step, one.hosts, one.remaining, one.replicas) == (11, ("node-c",), 2, 3)
    assert (one.back_step, one.healed_from, one.steps_lost) == (18, source, 0)
    assert (one.back_s, one.lost_s) == pytest.approx((13, 6.5), abs=0.05)


def test_a_hang_counts_from_the_last_commit_and_never_blames_the_survivor():
    job = ReportedJob("ab")
    job.set_phase("a", Phase.COLLECTIVE)
    job.advance(20)
    job.answer_probes(stack=STACK)
    job.kill("b", cause=Cause(CauseKind.STALLED))
    job.set_phase("a", Phase.COMPUTE)
    job.regroup("a")
    job.advance(0.9)
    (stall,) = job.health.incidents
    assert (stall.replica_id, job.health.waited_for) == ("b", ())
    assert stall.reason.endswith("recovering from the loss of replica b: no progress")
    job.commit(seconds=0.1)
    report = job.report()
    assert lost(report) == {"detection": 20}
    assert [each.kind for each in report.incidents] == ["failure"]
    assert [end - start for start, end in report.pauses] == [pytest.approx(20)]
    assert job.job().incidents[0].seconds_lost == pytest.approx(20)
    assert [(each.hosts, each.line) for each in report.causes] == [(["node-b"], "train.py:7 in main")]


def test_a_survivor_that_then_hangs_itself_is_blamed():
    job = ReportedJob("ab")
    job.kill("b")
    job.regroup("a")
    job.advance(30)
    assert job.health.waited_for == ("a",)


@pytest.mark.parametrize(("waiting", "culprit"), [("ac", "b"), ("", "")])
def test_a_stall_names_a_replica_only_if_the_others_wait_for_it(waiting, culprit):
    job = ReportedJob()
    job.set_phase(waiting, Phase.COLLECTIVE)
    job.commit(seconds=15)
    report = job.report()
    assert (lost(report), report.failures) == ({"stalls": 14}, 0)
    assert [each.replica for each in report.incidents] == [job.health.incidents[0].replica_id] == [culprit]


def check_states(job, sums, *, heals=False, healed_at=None):
    job.advance(1)
    for name, each in zip(job.members, sums, strict=True):
        job.trainer(name).step += 1
        data = append_checksum(b"", StateChecksum(heals, (each,), healed_at))
        job.request_quorum(name, committed_in=1, data=data)
    job.await_quorum()


@pytest.mark.parametrize(
    ("sums", "options", "expected"),
    [
        ((1, 2, 1), {}, [(12, ("node-b",))]),
        ((1, 2, 1), {"heals": True}, [(12, ("node-b",)), (13, ("node-b",))]),
        ((1, 2, 3), {}, [(12, ())]),
        ((1, 2, 1), {"healed_at": 0}, []),
    ],
    ids=["reported", "healed twice", "no majority", "verification of a heal"],
)
def test_each_divergence_is_one_incident_that_costs_nothing(sums, options, expected):
    job = ReportedJob()
    for _ in range(2):
        check_states(job, sums, **options)
    report = job.report()
    assert [(each.step, each.hosts) for each in report.incidents] == expected
    assert (report.failures, report.lost_s) == (0, 0)


def test_a_replica_that_diverges_again_after_its_restart_is_reported_again():
    job = ReportedJob()
    check_states(job, (1, 1, 2))
    job.commit()
    job.kill("c")
    job.regroup("ab")
    job.bring_back("c")
    job.commit()
    check_states(job, (1, 1, 2))
    assert [each.kind for each in job.report().incidents] == ["divergence", "failure", "divergence"]


def test_the_report_states_that_the_job_continues_with_a_diverged_state():
    job = ReportedJob()
    check_states(job, (1, 1, 2))
    job.kill("a", "b")
    job.advance(1)
    job.request_quorum("c", committed_in=1, data=OUTVOTED_MARKER)
    job.await_quorum()
    last = job.report().incidents[-1]
    assert last.hosts == ("node-c",) and last.cause.endswith("the job continues with its state")


def test_a_divergence_that_an_earlier_lighthouse_reported_is_not_repeated():
    job = ReportedJob("a")
    job.join("b", step=11)
    for name, text, checksum in ("b", OUTVOTED_MARKER, 2), ("a", b"", 1):
        job.request_quorum(
            name, committed_in=1, data=append_checksum(text, StateChecksum(False, (checksum,)))
        )
    job.await_quorum()
    assert job.job().divergence and job.report().incidents == []


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_preempted_replica_departs_once_although_it_saves_while_the_others_train(is_killed):
    job = ReportedJob()
    job.request_quorum("c", committed_in=1, stops=StopScope.GROUP, stop_reason="SIGTERM")
    job.request("a", "b")
    job.await_quorum()
    job.regroup("ab")
    job.commit(3)
    job.kill("c") if is_killed else job.leave("c", 11, LeaveReason.STOPPED)
    expected = [("departure", "left (SIGTERM)"), ("failure", "killed by SIGKILL")]
    assert [(each.kind, each.cause) for each in job.report().incidents] == expected[: 1 + is_killed]


def test_steps_that_a_returning_replica_still_has_are_not_lost():
    job = ReportedJob("ab")
    killed_at = job.now
    job.kill("a", "b")
    job.advance(5)
    job.join("a", step=2)
    job.regroup("a")
    job.commit(2)
    assert job.report().steps_lost == 9
    job.join("b", step=11)
    job.request("b")
    job.commit(2)
    report = job.report()
    assert (report.step, report.steps_lost, job.journal.record.steps_regained) == (12, 3, 6)
    assert [each.steps_lost for each in report.incidents] == [3, 3]
    assert report.lost_s == pytest.approx(job.now - killed_at - 1)


def test_a_rollback_includes_the_steps_that_only_an_exit_reported():
    job = ReportedJob("ab")
    job.advance(1)
    job.kill("b")
    job.silence("a")
    last = job.trainer("a")
    job.send(last.listener_peer, Obituary(last.job_id, last.token, last.process, KILLED, step=12))
    job.advance(5)
    job.join("a", "b", step=11)
    job.regroup("ab")
    assert job.quorum.directive.lost_step == 12
    job.commit()
    assert [each.steps_lost for each in job.report().incidents] == [1, 1]


def test_a_rollback_counts_once_for_overlapping_failures():
    job = ReportedJob("ab")
    job.kill("a", "b")
    job.advance(5)
    job.join("a", "b", step=7)
    job.regroup("ab")
    job.commit()
    report = job.report()
    assert (report.failures, report.steps_lost, lost(report)["repeated"]) == (2, 4, 4)
    assert report.lost_s == pytest.approx(report.observed_s - 7)
    assert [(each.count, each.lost_s) for each in report.causes] == [(2, pytest.approx(report.lost_s))]


def test_a_launcher_that_joins_after_a_takeover_continues_the_stored_record():
    job = ReportedJob()
    job.report()
    stored = deepcopy(job.journal.record)
    job.silence("a", "b", "c")
    job.advance(12)
    job.restart()
    job.reconnect("b", "c")
    job.regroup("bc")
    job.commit(3)
    job.report(late := RecordBuilder("late"))
    assert late.merge(stored)
    report = job.report()
    assert job.report(late) == report
    assert report.host_failures == [("node-a", 1)]
    assert lost(report) == {"detection": round(report.observed_s - 13, 1)}


@pytest.mark.parametrize("survivors", ["abc", "bc"])
@pytest.mark.parametrize("note_after_steps", [0, 2, None])
def test_a_pause_for_a_storage_outage_is_a_stall_that_names_the_storage(survivors, note_after_steps):
    job = ReportedJob()
    job.report()
    job.silence("a", "b", "c")
    job.advance(61)
    job.restart()
    job.reconnect(*survivors)
    job.regroup(survivors)
    note = described(EventKind.NOTE, "", [], "the disk is full")._replace(
        seconds=50.0, cause=EventCause.STORAGE
    )
    for steps in range(3):
        job.ask(notes=(("id", note),) * (steps == note_after_steps))
        job.commit()
    report = job.report()
    stalls = [(each.cause, each.lost_s) for each in report.incidents if each.kind == "stall"]
    assert stalls == ([] if note_after_steps is None else [("the disk is full", 50)])
    assert (lost(report).get("stalls", 0), lost(report).get("repeated")) == (50 * len(stalls), None)
    assert report.lost_s == pytest.approx(report.observed_s - 13)


@pytest.mark.parametrize(
    ("cause", "expected"),
    [
        (Cause(CauseKind.PROCESS_EXIT, 1), EventCause.EXIT_CODE),
        (Cause(CauseKind.PROCESS_EXIT, 143), EventCause.EXIT_CODE),
        (KILLED, EventCause.OTHER),
    ],
)
def test_the_lighthouse_states_the_cause_that_is_inferred_for_the_last_release(cause, expected):
    job = ReportedJob()
    job.kill("c", cause=cause)
    (failure,) = [event for _, event in job.ask().events if event.kind is EventKind.FAILURE]
    assert failure.cause is with_cause(failure._replace(cause=None)).cause is expected


def test_a_root_cause_that_arrives_after_the_recovery_belongs_to_that_failure():
    job = ReportedJob()
    job.kill("c")
    job.regroup("ab")
    job.bring_back("c")
    job.commit(2)
    note = described(EventKind.NOTE, "c", [], "ValueError", "train.py:3")._replace(delay_s=3.0)
    job.report(notes=(("id", note),))
    job.kill("c")
    report = job.report(notes=(("id", note),))
    assert [(each.root_cause, each.line) for each in report.incidents] == [
        ("ValueError", "train.py:3"),
        ("", ""),
    ]


@pytest.mark.parametrize("position", range(3))
def test_a_hang_that_the_launcher_ends_with_sigterm_is_a_failure_whenever_its_note_arrives(position):
    job = ReportedJob("ab")
    job.advance(5)
    noted_at, note = job.now, described(EventKind.NOTE, "b", [], "hung")._replace(seconds=5.0)
    actions = [
        lambda: job.kill("b", cause=Cause(CauseKind.LEFT, signal=15)),
        lambda: (job.regroup("a"), job.commit()),
    ]
    actions.insert(position, lambda: job.ask(notes=(("id", note._replace(delay_s=job.now - noted_at)),)))
    for action in actions:
        action()
    report = job.report()
    assert (report.host_failures, lost(report)) == ([("node-b", 1)], {"detection": 5})
    assert [(each.kind, each.at) for each in report.incidents] == [("failure", pytest.approx(995 + noted_at))]


def test_another_launcher_becomes_the_writer_only_while_the_first_is_silent():
    job = ReportedJob()
    assert job.ask(is_writer=True).writer == job.ask(token="second").writer == "first"
    job.commit(6)
    assert job.ask(token="second").writer == "second"
    assert job.ask(is_writer=True).writer == "first"


def test_a_new_launcher_does_not_get_the_events_of_an_earlier_launch():
    job = ReportedJob()
    job.kill("a", "b", "c")
    job.advance(2)
    assert (job.ask(uptime_s=1.0).events, bool(job.ask(uptime_s=3.0).events)) == ((), True)


def attempt(journal, number, steps, at, hosts=("a", "b")):
    journal.started(number, hosts, at)
    for offset, step in enumerate(steps, 1):
        journal.stepped(step, at + offset)
    return journal


@pytest.mark.parametrize(
    ("outcome", "at", "expected"),
    [(None, 140, {"restart": 30, "repeated": 4}), ("stopped", 9000, {"repeated": 4}), ("finished", 140, {})],
)
def test_a_later_launch_adds_the_downtime_and_the_steps_that_it_repeats(outcome, at, expected):
    first, second = (
        attempt(RecordBuilder("1"), 0, range(1, 11), 100),
        attempt(RecordBuilder("2"), 0, range(7, 20), at),
    )
    first.record.outcome = outcome
    assert not second.merge(first.record)
    assert lost(build_report("", [first.record, second.record])) == expected


def test_without_replicas_a_spare_continues_the_record_of_the_node_that_it_replaces():
    first, spare = (
        attempt(RecordBuilder("1"), 0, range(1, 11), 100),
        attempt(RecordBuilder("2"), 1, range(9, 20), 130, "cb"),
    )
    assert spare.merge(first.record)
    report = build_report("", [spare.record])
    assert (report.step, report.host_failures, report.steps_lost, report.lost_s) == (19, [("a", 1)], 2, 22)


@pytest.mark.parametrize("written_at", [112, 132])
def test_a_spare_continues_the_record_of_a_node_that_is_slow_to_exit(written_at):
    first = attempt(RecordBuilder("1"), 0, range(1, 11), 100)
    first.left("a", 110.5)
    first.stepped(11, 111)
    spare = attempt(RecordBuilder("2"), 1, range(12, 20), 130, "cb")
    assert spare.merge(accounting.closed(first.record, "stopped", written_at))
    spare.left("c", 140)
    report = build_report("", [spare.record])
    assert [incident.key for incident in spare.record.incidents] == ["0/0", "1/0"]
    assert (report.step, report.failures, report.steps_lost) == (19, 0, 0)
    assert spare.record.incidents[0].back_s == 131 - 110


def test_a_job_that_is_stopped_on_all_nodes_loses_no_time_while_it_shuts_down():
    journal = attempt(RecordBuilder("1"), 0, range(1, 11), 100)
    journal.left("a", 115)
    report = build_report("", [accounting.closed(journal.record, "stopped", 116)])
    assert (report.lost_s, report.goodput, report.failures) == (0, 1, 0)
    report = build_report("", [attempt(journal, 1, [11], 130).record])
    assert (lost(report), report.failures) == ({"restart": 20}, 0), "the pause counts if the job continues"


def test_only_one_step_of_the_time_before_a_failure_is_reported_counts_as_repeated():
    journal = attempt(RecordBuilder("1"), 0, range(1, 11), 100)
    journal.add(described(EventKind.FAILURE, "", ["a"], "heartbeat timed out"), 125)
    report = build_report("", [attempt(journal, 1, [11], 130).record])
    assert (lost(report), report.incidents[0].back_s) == ({"repeated": 1, "detection": 14, "restart": 5}, 20)


def test_the_record_stops_growing_but_its_totals_stay_complete(monkeypatch):
    monkeypatch.setattr(history, "POINTS_MAX", 20)
    monkeypatch.setattr(accounting.incidents, "INCIDENTS_MAX", 10)
    monkeypatch.setattr(accounting.interruptions, "SPANS_MAX", 10)
    monkeypatch.setattr(accounting.pauses, "SPANS_MAX", 10)
    journal = RecordBuilder("1")
    for number in range(500):
        attempt(journal, number, [2 * number + 1, 2 * number + 2], 100 + 10 * number)
        journal.add(described(EventKind.FAILURE, "", ["a"], "x" * 9000), 102 + 10 * number)
    report = build_report("", [journal.record])
    assert (report.host_failures, report.lost_s) == ([("a", 500)], pytest.approx(499 * 8))
    assert report.warnings == ["Earlier failures that are counted but not listed: 490."]
    assert len(msgspec.json.encode(journal.record)) < 10_000


def test_each_failed_start_counts_once_however_many_witnesses_it_has():
    job, counts = ReportedJob(), []
    job.advance(0.1)
    job.kill("c")
    job.regroup("ab")
    note = described(EventKind.FAILED_START, "c", ["node-c"], "exited with code 1")._replace(seconds=3)
    for attempt in range(3):
        counts.append(job.report(notes=tuple((f"{attempt}-{node}", note) for node in range(2))).failures)
        job.commit(3)
    assert counts == [1, 2, 3]


def test_the_live_reports_pause_includes_the_time_to_detect_a_hang():
    job = ReportedJob("ab")
    job.advance(8)
    job.kill("b", cause=Cause(CauseKind.STALLED))
    job.regroup("a")
    job.commit()
    (incident,) = job.job().incidents
    assert float(row(incident, 1000)[4].removesuffix(" s")) == pytest.approx(9, abs=0.1)


@pytest.mark.parametrize("is_preempted", [True, False])
def test_the_time_until_the_next_launch_has_a_root_cause(is_preempted):
    job = ReportedJob("ab")
    if is_preempted:
        job.kill("a", "b", cause=Cause(CauseKind.LEFT, signal=15))
    job.report()
    after = attempt(RecordBuilder("second"), 0, range(12, 20), 1030 + job.now)
    report = build_report("", [job.journal.record, after.record])
    (cause,) = report.causes
    assert ("SIGTERM" in cause.cause, report.failures) == (is_preempted, 0 if is_preempted else 1)
    assert (cause.lost_s, report.lost_s, report.incidents[0].back_s) == pytest.approx((30, 30, 31), abs=0.1)


def test_a_replica_that_moves_is_recorded_with_its_new_host():
    journal = attempt(attempt(RecordBuilder("first"), 0, [1, 2], 100, ["a"]), 1, [3], 110, ["b"])
    journal.add(described(EventKind.FAILURE, "", ["b"], "lost"), 112)
    assert attempt(journal, 2, [4], 120, ["c"]).record.incidents[-1].moved_to == ("c",)


def test_a_failure_while_rejoining_has_its_own_cost_and_the_same_root_cause():
    job = ReportedJob()
    for step in (11, 14):
        job.kill("c", cause=Cause(CauseKind.PROCESS_EXIT, text=f"NaN in step {step}"))
        job.advance(2)
        job.regroup("ab")
        job.commit(2)
        job.bring_back("c")
    report = job.report()
    assert [each.lost_s for each in report.incidents] == pytest.approx([2, 2], abs=0.1)
    assert [each.count for each in report.causes] == [2]


def test_a_quarantine_is_a_failure_of_its_host():
    job = ReportedJob()
    job.fail(3, c=ERROR)
    assert job.report().host_failures == [("node-c", 1)]


def test_a_launch_that_does_not_train_stays_at_the_jobs_step():
    records = [
        attempt(RecordBuilder("1"), 0, [1, 50], 100).record,
        attempt(RecordBuilder("2"), 0, [], 200).record,
    ]
    assert [(each.first_step, each.step) for each in build_report("", records).launches] == [
        (0, 50),
        (50, 50),
    ]


def test_the_steps_after_a_lost_writers_last_record_are_not_lost():
    first, spare = (
        attempt(RecordBuilder("1"), 0, [1, 2], 100),
        attempt(RecordBuilder("2"), 1, [6, 7], 130, "cb"),
    )
    assert spare.merge(first.record)
    report = build_report("", [spare.record])
    (one,) = report.incidents
    assert (one.step, one.at, report.lost_s, report.pauses) == (5, 105, 25, [(105, 130)])


@pytest.mark.parametrize(("idle_s", "expected"), [(29.9, {"stalls": 29}), (14, {"stalls": 14}), (1, {})])
def test_without_replicas_a_stall_is_lost_but_a_declared_pause_is_not(idle_s, expected):
    journal = attempt(RecordBuilder("1"), 0, range(1, 21), 100)
    journal.stepped(20, 120 + idle_s, idle_s)
    journal.stepped(21, 150)
    assert lost(build_report("", [journal.record])) == expected


@pytest.mark.parametrize("waiting", ["", "a"])
def test_a_stall_that_the_user_stops_remains_the_root_cause(waiting):
    job = ReportedJob("ab")
    job.set_phase(waiting, Phase.COLLECTIVE)
    job.advance(30)
    job.kill("a", "b", cause=Cause(CauseKind.LEFT, signal=15))
    (cause,) = job.report().causes
    assert (cause.cause.startswith("no step committed"), round(cause.lost_s)) == (True, 30)


def test_hangs_at_one_line_are_one_root_cause():
    journal = RecordBuilder("1")
    for number, line in enumerate(["", "t.py:17 in main"]):
        text = f"no step for 3{number} s; it is in main (t.py:17) (stacks: logs/{number}/stacks.txt)"
        attempt(journal, number, [1], 100 + 40 * number)
        journal.add(described(EventKind.FAILURE, "", ["a"], text, line), 135 + 40 * number)
    assert [each.count for each in build_report("", [journal.record]).causes] == [2]


def test_a_replica_that_left_after_an_error_lowers_the_goodput():
    job = ReportedJob("ab")
    job.leave("b", 11, LeaveReason.FAILED)
    job.regroup("a")
    job.commit(10)
    assert (job.report().goodput, job.health.goodput) == pytest.approx((0.75, 0.75), abs=0.02)


def test_a_replica_that_is_stopped_after_the_job_has_finished_has_not_failed():
    job = ReportedJob("ab")
    job.leave("a", 11, LeaveReason.FINISHED)
    job.leave("b", 11, LeaveReason.FAILED)
    assert job.report().incidents == []


def test_the_console_does_not_claim_that_too_few_replicas_continue():
    job = ReportedJob("ab", min_replicas=2)
    job.kill("b")
    (line,) = ReplicaLines(["a"], "node-a", Errors()).step(job.report().incidents, 0)
    assert line.text.endswith("Training waits, because it needs 2 replicas.")


@pytest.mark.parametrize("survivors", ["abc", "bc"])
def test_a_failure_that_no_launcher_has_read_counts_if_the_next_lighthouse_forms_no_quorum(survivors):
    job = ReportedJob()
    job.report()
    if survivors == "bc":
        job.kill("a")
        job.regroup("bc")
    job.restart()
    job.reconnect(*survivors)
    for step in range(12, 17):
        for name in survivors:
            job.trainer(name).step = step
        job.advance(1)
    report = job.report()
    assert (report.step, report.steps_lost) == (16, 0)
    assert report.host_failures == [("node-a", 1)] * (survivors == "bc")


@pytest.mark.parametrize(
    ("reason", "incidents"), [(LeaveReason.FINISHED, []), (LeaveReason.STOPPED, [("departure", "a")])]
)
def test_a_replica_that_leaves_with_a_new_lighthouses_first_commit_has_not_failed(reason, incidents):
    job = ReportedJob()
    job.report()
    job.restart()
    job.reconnect("a", "b", "c")
    job.leave("a", 12, reason)
    report = job.report()
    assert [(incident.kind, incident.replica) for incident in report.incidents] == incidents
    assert (report.step, report.failures) == (12, 0)
