"""What a launcher reports and prints when it terminates a replica's healthy ranks."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from procguard.agent.group.events import EventReporter
from procguard.agent.group.messages import RoundCanceled
from procguard.agent.hangs.liveness import SharedDetector
from procguard.agent.spec import Diagnosis
from procguard.report.console import groups
from procguard.report.console.events import Interrupted, Started
from procguard.report.console.launch import LaunchConsole
from procguard.report.record import Incident
from procguard.report.recorder import Recorder, Summary
from procguard.wire.feed_messages import EventCause
from procguard.wire.progress_messages import Report
from procguard.wire.rendezvous_messages import CancelKind


@pytest.fixture
def recorder():
    return Mock(Recorder, incidents=list, lost_s=float)


@pytest.mark.parametrize(
    ("cause", "is_stopping", "expected"),
    [
        ("left", False, [("the launcher on far stopped", False)]),
        ("left", True, [("the launcher on far stopped", False)]),
        ("connection lost", False, [("far was lost: connection lost", True)]),
        ("connection lost", True, []),
    ],
)
def test_a_canceled_round_is_attributed_to_the_node_that_ended_it(recorder, cause, is_stopping, expected):
    nodes = [SimpleNamespace(name=name) for name in ("near", "far")]
    state = SimpleNamespace(round=SimpleNamespace(nodes=nodes, group_rank=0))
    launcher = groups.GroupConsole(LaunchConsole(), recorder, ["1"])
    agent = LaunchConsole(relay=partial(launcher.post, "1"))
    hangs, kind = SharedDetector(None), CancelKind.NODE_LEFT if cause == "left" else CancelKind.NODE_LOST
    with hangs as detector:
        detector.on_report(Report(1, 5))
    reporter = EventReporter(agent, state, hangs, Mock(take_errors=list))
    reporter.canceled(RoundCanceled(f"far was lost: {cause}", kind, "far"))
    launcher.poll(is_stopping=is_stopping)
    reported = [(*call.args, call.kwargs["is_failure"]) for call in recorder.terminated.call_args_list]
    assert reported == [("1", ["far"], *each) for each in expected]


@pytest.mark.parametrize("replica", ["", "1"])
def test_the_diagnosed_hosts_reach_the_report(recorder, replica):
    launcher = groups.GroupConsole(LaunchConsole(), recorder, ["1"])
    agent = LaunchConsole(relay=partial(launcher.post, replica) if replica else None)
    agent.recorder = recorder
    EventReporter(agent, Mock(), Mock(), Mock()).diagnosed(Diagnosis("rank 2 raised", hosts=("far",)))
    launcher.poll(is_stopping=False)
    recorder.explain.assert_called_once_with(replica, "rank 2 raised", culprits=("far",))


@pytest.mark.parametrize("restarts", [False, True])
def test_a_failure_after_the_last_step_is_reported_if_the_replica_restarts(recorder, restarts):
    launcher = groups.GroupConsole(LaunchConsole(), recorder, ["1"])
    launcher.post("1", Interrupted("rank 0 was killed by SIGKILL", 40, ["near"]))
    if restarts:
        launcher.post("1", Started(1, 1, 3, ["near"]))
    launcher.poll(is_stopping=True)
    assert recorder.attempt_failed.call_count == restarts


def test_a_terminated_rank_is_named_only_if_no_launcher_explains_its_exit_in_time(recorder, monkeypatch):
    lines, now = [], [100.0]
    monkeypatch.setattr(groups, "time", SimpleNamespace(time=lambda: now[0], monotonic=lambda: now[0]))
    monkeypatch.setattr(groups, "log_lines", lines.extend)
    incident = Incident("key", "failure", 100.0, 5, "1", ("far",), "exited with code 143 (rank 1)")
    recorder.incidents = lambda: [replace(incident, cause_kind=EventCause.RANK_TERMINATED)]
    account = groups.GroupConsole(LaunchConsole(), recorder, {})
    account.poll(is_stopping=False)
    assert lines == []
    now[0] += 3
    account.poll(is_stopping=False)
    assert [line.text for line in lines] == [
        "step 5: replica 1 (far) exited with code 143 (rank 1). Training waits for a replica."
    ]


@pytest.mark.parametrize("is_writer", [False, True])
def test_a_signaled_node_that_wrote_the_report_names_it_without_claiming_that_the_job_stopped(
    caplog, is_writer
):
    console = LaunchConsole(is_command=True)
    console.open("Running")
    console.recorder = Mock(
        **{"finish.return_value": Summary(61, 9.0, 0, 0.5, "a.html", is_stored=is_writer)}
    )
    console.has_left = console.is_stopped = True
    console.finish_report(143)
    console.close(143)
    assert caplog.messages[-1].startswith("This node left the job at step 61 after")
    assert caplog.messages[-1].endswith("No failures, 50.0 % goodput. Report: a.html") == is_writer
