"""The console and the report of a job without replicas name each lost node once."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from procguard.agent.group.events import EventReporter
from procguard.agent.group.messages import RoundCanceled
from procguard.agent.hangs.liveness import SharedDetector
from procguard.agent.spec import Diagnosis
from procguard.client.rendezvous.rounds import Node, Round
from procguard.report.console import launch
from procguard.report.console.events import Lost
from procguard.report.recorder import Recorder
from procguard.wire.progress_messages import Report
from procguard.wire.rendezvous_messages import CancelKind

RESTART = "Restarting all workers (not counted toward --max-restarts)."
B_IS_MISSING = "b was lost: it did not rejoin the job"
B_IS_LOST = RoundCanceled("b was lost: connection lost", CancelKind.NODE_LOST, "b")
C_HAS_FAILED = RoundCanceled("workers failed on c", CancelKind.WORKER_FAILED, "c")


class Survivor:
    """The reporter of node ``a``, at step 5 of a round with ``b`` and ``c``."""

    def __init__(self, console):
        failure = Mock(rank=0, hostname="a", message="ReplicaGroupLost", exitcode=200)
        self.state = Mock(was_spare=False, round=Mock(number=0), failures=lambda: {0: failure})
        self.state.group.spec.max_restarts = 3
        self.lines, self.now, self.console, hangs = [], 0.0, console, SharedDetector(None)
        with hangs as detector:
            detector.on_report(Report(1, 5))
        self.reporter = EventReporter(console, self.state, hangs, Mock(take_errors=list))
        self.start("abc")

    def start(self, names, **fields):
        nodes = tuple(Node(name, name, 1) for name in names)
        self.state.round = Round(self.state.round.number + 1, 0, 0, nodes, "a", 1, **fields)
        self.reporter.starting()

    def cancel(self, event):
        self.reporter.canceled(event)
        self.reporter.note_cancellation(event)

    def failures(self):
        self.console.flush(has_error_report=False)
        incidents = self.console.recorder.incidents()
        return [(*each.hosts, each.cause) for each in incidents if each.kind == "failure"]


@pytest.fixture
def node(monkeypatch):
    console = launch.LaunchConsole()
    console.recorder = Recorder(str, bool)
    survivor = Survivor(console)
    monkeypatch.setattr(launch, "time", SimpleNamespace(monotonic=lambda: survivor.now))
    monkeypatch.setattr(launch, "log_lines", lambda lines: survivor.lines.extend(each.text for each in lines))
    yield survivor
    console.recorder.close()


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize("has_takeover", [False, True])
def test_a_missing_node_replaces_the_failure_of_its_peers(node, is_local, has_takeover):
    node.reporter.failed() if is_local else node.cancel(C_HAS_FAILED)
    node.now += 10 * has_takeover
    node.reporter.poll()
    node.start("adc")
    node.reporter.diagnosed(Diagnosis("no report from rank 1"))
    assert node.failures() == [("b", B_IS_MISSING)]
    assert node.lines[has_takeover:] == [f"step 5: {B_IS_MISSING}. {RESTART}"]
    assert not node.console.recorder.incidents()[0].root_cause
    assert node.console.recorder.finish("finished").failures == 1


@pytest.mark.parametrize("order", ["cancellation", "failure, cancellation", "cancellation, failure"])
def test_each_of_two_lost_nodes_counts_once_and_keeps_its_known_cause(node, order):
    if order == "cancellation":
        node.cancel(B_IS_LOST)
    else:
        for each in order.split(", "):
            node.reporter.failed() if each == "failure" else node.reporter.note_cancellation(B_IS_LOST)
    node.start("ade")
    missing = "c was lost: it did not rejoin the job"
    assert node.failures() == [("b", B_IS_LOST.why), ("c", missing)]
    assert node.lines == [f"step 5: {B_IS_LOST.why}.", f"step 5: {missing}. {RESTART}"]
    assert node.console.recorder.finish("finished").failures == 2


def test_a_diagnosed_culprit_is_still_printed_after_a_loss(node):
    node.reporter.failed()
    node.start("adc")
    node.reporter.diagnosed(Diagnosis("rank 0 raised KeyError", culprits=(0,)))
    assert node.lines[-1] == "Cause of the restart: rank 0 raised KeyError."


def test_nodes_that_leave_on_request_are_not_lost(node):
    node.cancel(RoundCanceled("b was lost: left", CancelKind.NODE_LEFT, "b"))
    node.start("a")
    assert node.failures() == []


def test_a_node_that_retires_after_its_own_failure_counts_once(node):
    node.cancel(C_HAS_FAILED)
    node.start("abd")
    assert node.failures() == [("c", C_HAS_FAILED.why)]


def test_a_returning_spare_reports_no_loss(node):
    node.reporter.failed()
    node.state.was_spare = True
    node.start("ade")
    assert node.failures() == []


def test_a_replica_leaves_lost_nodes_to_the_lighthouse():
    relayed = []
    launch.LaunchConsole(relay=relayed.append).add(Lost(B_IS_MISSING, 5, "b", is_cause=True))
    assert relayed == []


def test_a_node_that_returns_under_its_name_was_still_lost(node):
    node.reporter.failed()
    node.start("abc", new_nodes=("b",))
    assert node.failures() == [("b", B_IS_MISSING)]


def test_a_node_that_leaves_during_a_restart_is_not_lost(node):
    node.cancel(C_HAS_FAILED)
    node.start("adc", absences=(("b", True),))
    assert node.failures() == [("c", C_HAS_FAILED.why)]


def test_a_node_that_is_lost_while_another_leaves_is_a_failure(node):
    node.cancel(RoundCanceled("c was lost: left", CancelKind.NODE_LEFT, "c"))
    node.start("ade", absences=(("b", False),))
    assert node.failures() == [("b", B_IS_MISSING)]


def test_a_rank_that_has_only_lost_its_peer_yields_to_a_kill_which_no_loss_explains(node):
    node.reporter.note_cancellation(RoundCanceled("killed on c", CancelKind.WORKER_KILLED, "c"))
    node.reporter.failed(secondary_ranks={0})
    node.start("adc")
    node.reporter.diagnosed(Diagnosis("rank 2 was killed", culprits=(2,), hosts=("c",)))
    assert node.failures() == [("c", "killed on c"), ("b", B_IS_MISSING)]


def test_a_killed_rank_is_named_although_its_peer_has_failed_sooner(node):
    common = {"hostname": "a", "is_secondary": False, "ended_by_agent": False}
    node.state.failures = lambda: {
        0: Mock(rank=0, message="RuntimeError", exitcode=1, timestamp=1, **common),
        1: Mock(rank=1, message="", text="killed by SIGKILL", exitcode=-9, timestamp=2, **common),
    }
    node.reporter.failed(secondary_ranks={0})
    assert node.failures() == [("a", "rank 1 (a) was killed by SIGKILL")]


def test_the_node_that_notices_a_shared_cause_first_is_not_blamed(node):
    node.cancel(RoundCanceled("workers failed on c: NaN", CancelKind.WORKER_FAILED, "c", "NaN"))
    assert node.failures() == [("NaN",)]


@pytest.mark.parametrize(
    ("seen", "names", "reconnected", "isolated"),
    [
        (B_IS_LOST, "abc", "bc", "a"),
        (B_IS_LOST, "abd", "b", "a"),
        (RoundCanceled("evicted"), "abc", "ac", "b"),
    ],
)
def test_a_lighthouse_that_has_evicted_all_live_nodes_was_cut_off(node, seen, names, reconnected, isolated):
    node.console.lighthouse = Mock(is_separate=False)
    node.cancel(seen)
    node.start(names, new_nodes=tuple(names.replace(isolated, "")), reconnected=tuple(reconnected))
    assert node.failures() == [(isolated, f"{isolated} was cut off from all other nodes")]
    assert node.console.recorder.current().host_failures == {isolated: 1}


@pytest.mark.parametrize(("is_separate", "reconnected"), [(True, ("b", "c")), (False, ())])
def test_the_only_survivor_is_not_blamed_for_real_losses(node, is_separate, reconnected):
    node.console.lighthouse = Mock(is_separate=is_separate)
    node.cancel(B_IS_LOST)
    node.start("abc", new_nodes=("b", "c"), reconnected=reconnected)
    assert node.console.recorder.current().host_failures == {"b": 1, "c": 1}


@pytest.mark.parametrize("kind", ["failure", "departure"])
def test_a_failed_warm_restart_keeps_its_cause_and_counts_if_a_rank_was_killed(node, kind):
    node.state.hostname = "a"
    if kind == "failure":
        node.reporter.witnessed("rank 0 (a) was killed by SIGKILL", ["a"])
    node.reporter.canceled(RoundCanceled("the warm restart failed", is_cold_retry=True))
    node.start("abc")
    (incident,) = node.console.recorder.current().incidents
    assert (incident.kind, incident.cause) == (kind, "the warm restart failed")


@pytest.mark.parametrize(("seen", "evicted"), [(B_IS_LOST, "b"), (RoundCanceled("evicted"), "a")])
def test_a_cut_between_the_only_two_nodes_names_both(node, seen, evicted):
    node.console.lighthouse = Mock(is_separate=False)
    node.cancel(RoundCanceled("c was lost: left", CancelKind.NODE_LEFT, "c"))
    node.start("ab")
    node.cancel(seen)
    node.start("ab", new_nodes=(evicted,), reconnected=(evicted,))
    assert node.failures() == [("a", "b", "a and b lost contact")]
