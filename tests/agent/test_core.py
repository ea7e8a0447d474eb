"""The state machine of the agent, ProcGuard's torchrun replacement: events go in, and actions come out.

A round is one start of the workers on the nodes that a rendezvous selected. A round is canceled when the
workers must stop because of another node, for example one that joined or failed. A run consists of all rounds
until the agent exits.
"""

from __future__ import annotations

import signal

import pytest

from procguard.agent.core import (
    Adopted,
    AgentCore,
    AwaitOthers,
    Effect,
    End,
    Event,
    FailureReported,
    Join,
    Joined,
    KillWorkers,
    Leave,
    Log,
    NotJoined,
    NotStarted,
    OthersFinished,
    Outcome,
    OutcomeKind,
    Ready,
    ReportFailure,
    RoundCanceled,
    Signaled,
    StartWorkers,
    StopWorkers,
    WorkerExited,
    WorkerHangs,
    WorkersStopped,
)
from procguard.agent.spec import WorkerState
from procguard.client.rendezvous.rounds import Node, Round
from procguard.exit_codes import DO_NOT_RETRY, UNFIT_NODE, USAGE
from procguard.process.exits import Exit, ExitKind

CLEAN_EXIT = Exit(ExitKind.CLEAN, 0)
ERROR_EXIT = Exit(ExitKind.ERROR, 1, text="exit code 1")


def round_of(number: int = 0, workers: int = 2) -> Round:
    return Round(number, number, 0, (Node("a", "a", workers),), "a", 29500)


def effects_of(core: AgentCore, *events: Event) -> list[Effect]:
    """Apply the events and return their effects, except for log lines."""
    return [effect for event in events for effect in core.step(event) if not isinstance(effect, Log)]


def running() -> AgentCore:
    """Return a state machine whose two workers have been started."""
    core = AgentCore()
    assert effects_of(core, Ready()) == [Join()]
    assert effects_of(core, Joined(round_of())) == [StartWorkers(round_of())]
    return core


def outcome_of(effects: list[Effect]) -> Outcome:
    (effect,) = effects
    assert isinstance(effect, End)
    return effect.outcome


def test_a_run_succeeds_when_the_workers_of_all_nodes_have_succeeded() -> None:
    core = running()
    assert effects_of(core, WorkerExited(1, CLEAN_EXIT)) == []
    assert effects_of(core, WorkerExited(0, CLEAN_EXIT)) == [AwaitOthers()]
    assert outcome_of(effects_of(core, OthersFinished())) == Outcome(OutcomeKind.SUCCEEDED)
    assert core.state is WorkerState.SUCCEEDED


def test_a_worker_failure_is_reported_once_and_all_workers_are_then_stopped_and_restarted() -> None:
    core = running()
    count, stop = effects_of(core, WorkerExited(1, ERROR_EXIT))
    assert isinstance(count, ReportFailure)
    assert isinstance(stop, StopWorkers)
    assert not stop.is_final
    assert effects_of(core, WorkerExited(0, ERROR_EXIT)) == [], "a second failure in the round is not counted"
    assert effects_of(core, FailureReported(True)) == [], "the workers have not exited yet"
    assert effects_of(core, WorkersStopped()) == [Join()]
    assert effects_of(core, Joined(round_of(1))) == [StartWorkers(round_of(1))]


def test_a_worker_failure_fails_the_run_if_no_restarts_are_left() -> None:
    core = running()
    effects_of(core, WorkerExited(1, ERROR_EXIT), WorkersStopped())
    outcome = outcome_of(effects_of(core, FailureReported(False)))
    assert outcome.ending is OutcomeKind.FAILED
    assert "exit code 1" in outcome.text
    assert core.state is WorkerState.FAILED


@pytest.mark.parametrize("code", [USAGE, DO_NOT_RETRY])
def test_a_non_retryable_exit_code_fails_the_run_without_a_restart(code: int) -> None:
    core = running()
    (stop,) = effects_of(core, WorkerExited(0, Exit(ExitKind.ERROR, code)))
    assert isinstance(stop, StopWorkers)
    assert outcome_of(effects_of(core, WorkersStopped())).ending is OutcomeKind.FAILED


def test_a_worker_exit_code_that_marks_the_node_as_faulty_makes_the_agent_leave_and_not_restart() -> None:
    core = running()
    leave, stop = effects_of(core, WorkerExited(0, Exit(ExitKind.ERROR, UNFIT_NODE)))
    assert leave == Leave()
    assert isinstance(stop, StopWorkers)
    assert stop.is_final
    assert outcome_of(effects_of(core, WorkersStopped())).ending is OutcomeKind.UNFIT


def test_a_canceled_round_restarts_all_workers_without_counting_a_failure() -> None:
    core = running()
    (stop,) = effects_of(core, RoundCanceled("node b is gone"))
    assert isinstance(stop, StopWorkers)
    assert effects_of(core, RoundCanceled("once more")) == []
    assert effects_of(core, WorkerExited(0, ERROR_EXIT)) == [], "an exit in a canceled round is not a failure"
    assert effects_of(core, WorkersStopped()) == [Join()]


def test_a_canceled_round_logs_that_workers_are_stopping_without_mentioning_a_restart() -> None:
    assert running().step(RoundCanceled("workers failed on b"))[0] == Log(
        "Stopping all workers: workers failed on b"
    )


def test_workers_that_already_succeeded_are_restarted_if_another_node_fails_in_the_same_round() -> None:
    core = running()
    effects_of(core, WorkerExited(0, CLEAN_EXIT), WorkerExited(1, CLEAN_EXIT))
    assert effects_of(core, RoundCanceled("workers failed on b")) == [Join()]
    assert effects_of(core, OthersFinished()) == [], "this result belongs to the previous round"
    assert effects_of(core, Joined(round_of(1))) == [StartWorkers(round_of(1))]


def test_a_hung_worker_is_reported_as_a_failure_and_fails_the_run_if_it_cannot_be_killed() -> None:
    core = running()
    count, _ = effects_of(core, WorkerHangs(0, "no progress"))
    assert isinstance(count, ReportFailure)
    assert core.state is WorkerState.UNHEALTHY
    core = running()
    effects_of(core, WorkerHangs(0, "state D", is_uninterruptible=True))
    assert outcome_of(effects_of(core, WorkersStopped((0,)))) == Outcome(OutcomeKind.FAILED, "state D")


def test_a_worker_that_survives_sigkill_ends_the_run() -> None:
    core = running()
    effects_of(core, WorkerExited(0, ERROR_EXIT), FailureReported(True))
    assert "SIGKILL" in outcome_of(effects_of(core, WorkersStopped((1,)))).text


def test_a_signal_stops_the_workers_and_a_second_signal_kills_them() -> None:
    core = running()
    leave, stop = effects_of(core, Signaled(signal.SIGINT))
    assert leave == Leave(), "the other nodes are notified first"
    assert isinstance(stop, StopWorkers)
    assert (stop.signal, stop.is_final) == (signal.SIGINT, True)
    assert effects_of(core, Signaled(signal.SIGINT)) == [KillWorkers()]
    assert outcome_of(effects_of(core, WorkersStopped())) == Outcome(
        OutcomeKind.SIGNALED, signal=signal.SIGINT
    )


def test_a_signal_during_a_restart_ends_the_run_without_restarting() -> None:
    core = running()
    effects_of(core, WorkerExited(0, ERROR_EXIT), Signaled(signal.SIGTERM))
    assert outcome_of(effects_of(core, WorkersStopped())).ending is OutcomeKind.SIGNALED


@pytest.mark.parametrize("late_event", [Joined(round_of()), NotJoined("closed")])
def test_a_signal_during_rendezvous_ends_the_run_immediately(late_event: Event) -> None:
    """A rendezvous result that arrives after the signal is ignored."""
    core = AgentCore()
    effects_of(core, Ready())
    assert outcome_of(effects_of(core, Signaled(signal.SIGTERM))).signal == signal.SIGTERM
    assert effects_of(core, late_event) == []


def test_a_worker_that_cannot_be_started_ends_the_run_without_a_restart() -> None:
    core = running()
    (stop,) = effects_of(core, NotStarted("no such program"))
    assert isinstance(stop, StopWorkers)
    assert outcome_of(effects_of(core, WorkersStopped())) == Outcome(
        OutcomeKind.NOT_STARTED, "no such program"
    )


def test_a_failed_rendezvous_ends_the_run() -> None:
    core = AgentCore()
    effects_of(core, Ready())
    assert outcome_of(effects_of(core, NotJoined("1 of 2 nodes"))) == Outcome(
        OutcomeKind.RENDEZVOUS_FAILED, "1 of 2 nodes"
    )


def test_an_agent_that_adopts_running_workers_monitors_them_without_restarting_them() -> None:
    """The workers were started by an earlier agent process on the same node."""
    core = AgentCore()
    assert effects_of(core, Adopted(round_of(3, workers=3), frozenset({0, 2}))) == []
    assert effects_of(core, WorkerExited(2, CLEAN_EXIT), WorkerExited(0, CLEAN_EXIT)) == [AwaitOthers()]
