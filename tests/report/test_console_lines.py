"""The console's lines, in virtual time."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from procguard.report.builder import RecordBuilder, described
from procguard.report.console.events import Diagnosed, Interrupted, Raised, Started, Stepped
from procguard.report.console.launch import LaunchConsole
from procguard.report.console.replicas import ReplicaLines
from procguard.report.console.wording import Errors
from procguard.report.console.workers import WorkerLines
from procguard.report.record import Incident
from procguard.system.text import abridge
from procguard.wire.feed_messages import EventCause, EventKind

KILLED = Incident(
    key="a",
    kind="failure",
    at=0.0,
    step=257,
    replica="1",
    hosts=("node-3",),
    cause="killed by SIGKILL",
    remaining=1,
    replicas=2,
)
EXITED = Interrupted("rank 0 (node-3) exited with code 1", 257, ["node-3"], awaits_diagnosis=True)


def texts(lines):
    return [line.text for line in lines]


def test_an_incident_on_another_node_is_printed_once_and_escaped():
    console, incident = ReplicaLines(["0"], "node-0", Errors()), replace(KILLED, hosts=("a\n\x1b[2J",))
    assert texts(console.step([incident], 0) + console.step([incident], 9)) == [
        r"step 257: replica 1 (a\n\x1b[2J) was killed by SIGKILL. Training continues on 1 of 2 replicas."
    ]
    back = replace(incident, back_s=3.1, back_step=412, healed_from="0")
    assert texts(console.step([back], 10) + console.step([back], 11)) == [
        "step 412: replica 1 is back after 3.1 s, healed from replica 0. No steps were lost."
    ]


@pytest.mark.parametrize("earlier", [[], [KILLED]], ids=["agent first", "lighthouse first"])
def test_the_agents_root_cause_and_the_incident_become_one_line(earlier):
    console = ReplicaLines(["1"], "node-3", Errors())
    lines = console.step(earlier, 0) + console.on_event("1", EXITED, 0.1)
    lines += console.on_event("1", Diagnosed("rank 0 raised KeyError"), 0.2) + console.step([KILLED], 0.3)
    assert texts(lines) == [
        "step 257: replica 1 (node-3) failed: rank 0 raised KeyError. Training continues on 1 of 2 replicas."
    ]
    assert not console.step([KILLED], 60)


@pytest.mark.parametrize(
    ("local", "failures"),
    [(EXITED._replace(was_terminated=True), 0), (EXITED._replace(is_hang=True), 1)],
    ids=["from outside", "from the agent"],
)
def test_sigterm_counts_as_a_failure_only_if_it_has_ended_a_hang(local, failures):
    console = ReplicaLines(["1"], "node-3", Errors())
    console.on_event("1", local, 0)
    assert console.step([replace(KILLED, kind="departure", cause="left after receiving SIGTERM")], 60)
    assert console.failures == failures


def test_a_failure_before_joining_does_not_hide_the_next_one():
    console = ReplicaLines(["1"], "node-3", Errors())
    console.on_event("1", EXITED._replace(step=None), 0)
    assert texts(console.step([], 5)) == [f"replica 1 (node-3) failed: {EXITED.text}."]
    (line,) = console.step([KILLED], 10) + console.step([KILLED], 15)
    assert "was killed by SIGKILL" in line.text


def test_a_lost_host_is_named_even_if_the_local_workers_failed_first():
    console = WorkerLines(Errors())
    facts = [Started(0, 0, 3, ["node-3", "node-4"]), EXITED, Started(1, 1, 3, ["node-3"]), Diagnosed("")]
    assert texts(line for fact in facts for line in console.step(fact, 0)) == [
        f"step 257: {EXITED.text}. Starting restart 1 of 3 without node-4."
    ]


def test_a_returning_spare_does_not_blame_a_node_that_was_lost_while_it_waited():
    console = WorkerLines(Errors())
    console.step(Started(0, 0, 3, ["a", "b", "c"]), 0)
    console.step(Interrupted("the lighthouse evicted this node", 5, [], is_failure=False), 1)
    console.flush()
    assert not console.step(Started(3, 0, 3, ["a", "e", "c"], was_spare=True), 60) + console.flush()


@pytest.mark.parametrize("relaunch_step", [None, 40])
def test_the_last_line_names_the_step_of_a_relaunch_if_the_stop_was_not_saved(caplog, relaunch_step):
    console = LaunchConsole(is_command=True)
    console.open("Running")
    console.step, console.is_stopped, console.relaunch_step = 57, True, relaunch_step
    console.close(143)
    assert ("a relaunch resumes from step 40" in caplog.messages[-1]) is bool(relaunch_step)


def test_a_failure_is_printed_even_if_no_restart_follows_soon():
    console = WorkerLines(Errors())
    assert not console.step(EXITED, 0)
    assert texts(console.step(None, 5)) == [f"step 257: {EXITED.text}."]


def test_errors_that_differ_only_in_numbers_are_printed_once():
    errors = Errors()
    messages = ["rank 0 has no data", "rank 1 has no data", "the disk is full"]
    assert texts(line for each in messages for line in errors.add(Raised("", each))) == messages[::2]


def test_a_deliberate_error_is_not_repeated_by_a_restart_or_a_late_diagnosis():
    console = ReplicaLines(["1"], "node-3", Errors())
    facts = [Raised("UsageError", "bad"), EXITED, Started(1, 1, 3, ["node-3"])]
    lines = [line for fact in facts for line in console.on_event("1", fact, 0)] + console.step([], 5)
    lines += console.on_event("1", Diagnosed("rank 0 raised UsageError: bad"), 6)
    assert texts(lines) == ["UsageError: bad"]


def test_a_stall_that_became_a_failure_ends_with_one_line_that_names_the_new_host():
    console, stall = ReplicaLines(["0"], "node-0", Errors()), replace(KILLED, key="s", kind="stall")
    console.step([stall, KILLED], 0)
    back = replace(KILLED, back_s=3.1, back_step=412, moved_to=("node-4",))
    assert texts(console.step([replace(stall, back_s=1.0, is_superseded=True), back], 5)) == [
        "step 412: replica 1 is back on node-4 after 3.1 s. No steps were lost."
    ]


def test_a_late_line_does_not_claim_that_a_failed_replica_continues():
    console = ReplicaLines(["0", "1"], "node-3", Errors())
    console.on_event("0", EXITED, 0)
    incidents = [KILLED, replace(KILLED, key="b", replica="0", remaining=0)]
    lines = console.step(incidents, 0) + console.step(incidents, 5)
    assert [text.endswith("Training waits for a replica.") for text in texts(lines)] == [True, True]


def test_the_time_to_catch_up_is_the_records_and_includes_a_failed_workers_slow_exit():
    console, journal = WorkerLines(Errors()), RecordBuilder("token")
    journal.started(0, [], 100)
    for step in (256, 257):
        journal.stepped(step, step - 155)
    journal.add(described(EventKind.FAILURE, "", [], EXITED.text), 108)
    console.step(EXITED, 108)
    journal.started(1, [], 109)
    console.step(Started(1, 1, 3, []), 109)
    journal.stepped(258, 113)
    lines = console.step(Stepped(258), 113, sum(journal.record.lost_s.values()))
    assert texts(lines)[-1] == "step 258: training has caught up after 10.0 s."


@pytest.mark.parametrize(("facts_at", "incidents_at"), [(0, 1), (1, 0)])
def test_two_failures_in_quick_succession_take_two_lines(facts_at, incidents_at):
    console, lines = ReplicaLines(["1"], "node-3", Errors()), []
    for now in range(9):
        for fact in [EXITED, EXITED._replace(step=None)] * (now == facts_at):
            lines += console.on_event("1", fact, now)
        lines += console.step([KILLED, replace(KILLED, key="b")] * (now >= incidents_at), now)
    assert len(lines) == 2


def test_a_failed_start_that_the_lighthouse_echoes_late_is_not_printed_again():
    console, echo = ReplicaLines(["1"], "node-3", Errors()), replace(KILLED, cause=EXITED.text)
    console.on_event("1", EXITED._replace(step=None), 0)
    assert len(console.step([], 5) + console.step([echo], 10) + console.step([echo], 15)) == 1


def test_a_root_cause_that_only_repeats_the_exit_is_omitted():
    incident = replace(KILLED, root_cause="rank 1 on node-3 failed: killed by SIGKILL")
    (line,) = ReplicaLines(["0"], "node-0", Errors()).step([incident], 0)
    assert line.text.startswith("step 257: replica 1 (node-3) was killed by SIGKILL.")


MESSAGE = "the weights differ: " + "register the state, " * 30
RAISED = replace(
    KILLED,
    cause_kind=EventCause.EXIT_CODE,
    cause=f"exited with code 93 (rank 1: {abridge(f'Diverged: {MESSAGE}', 300)})",
)


def test_an_error_of_all_nodes_is_not_repeated_as_their_replicas_exit_one_by_one():
    console = ReplicaLines(["0"], "node-0", Errors())
    facts = [Raised("Diverged", MESSAGE), EXITED, Diagnosed(f"rank 0 raised Diverged: {MESSAGE}")]
    lines = [line for fact in facts for line in console.on_event("0", fact, 0)]
    incidents = [replace(RAISED, key=str(n), replica=str(n), remaining=2 - n, replicas=3) for n in range(3)]
    for count, now in (1, 0.1), (2, 0.5), (3, 1), (3, 9):
        lines += console.step(incidents[:count], now)
    assert texts(lines) == [f"Diverged: {MESSAGE}"]


def test_an_error_that_recurs_after_training_has_continued_names_its_replica():
    console = ReplicaLines(["1"], "node-3", Errors())
    console.on_event("1", Raised("Diverged", MESSAGE), 0)
    later = replace(RAISED, key="b", replica="0", hosts=("node-0",), step=900, remaining=0)
    lines = console.step([RAISED], 0) + console.step([RAISED], 5)
    lines += console.step([RAISED, later], 99) + console.step([RAISED, later], 104)
    what = "exited with code 93 (rank 1: Diverged)"
    assert texts(lines) == [
        f"step 257: replica 1 (node-3) {what}. Training continues on 1 of 2 replicas.",
        f"step 900: replica 0 (node-0) {what}. Training waits for a replica.",
    ]


def test_an_error_that_another_node_raised_a_moment_earlier_appears_once():
    console = ReplicaLines(["0"], "node-0", Errors())
    lines = console.step([RAISED], 0) + console.on_event("0", Raised("Diverged", MESSAGE), 1)
    lines += console.step([RAISED, replace(RAISED, key="b", replica="0", remaining=0)], 1.5, is_ending=True)
    assert texts(lines) == [f"Diverged: {MESSAGE}"]


def test_an_error_that_only_follows_from_a_printed_one_is_not_printed():
    errors = Errors()
    assert errors.add(Raised("Diverged", MESSAGE))
    assert not errors.add(Raised("CheckpointError", f"could not write: a rank has failed ({RAISED.cause})"))
    assert errors.add(Raised("CheckpointError", "could not write: the disk is full"))


def test_an_abridged_message_that_was_not_printed_is_kept():
    errors = Errors()
    errors.add(Raised("Diverged", "the weights differ: check the hardware"))
    assert errors.shorten(RAISED.cause) == RAISED.cause
