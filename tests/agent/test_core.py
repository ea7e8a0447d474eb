"""What an agent decides: who starts when, which failures count, and how a run ends."""

from __future__ import annotations

import signal

import pytest

from procguard.agent.core import (
    Adopted,
    AgentCore,
    AwaitOthers,
    Begun,
    CalledOff,
    CountFailure,
    Effect,
    End,
    Ending,
    Event,
    FailureCounted,
    Join,
    Joined,
    KillWorkers,
    Leave,
    NotJoined,
    NotStarted,
    OthersFinished,
    Outcome,
    Say,
    Signalled,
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

WELL = Exit(ExitKind.CLEAN, 0)
BADLY = Exit(ExitKind.ERROR, 1, text="exit code 1")


def round_of(number: int = 0, workers: int = 2) -> Round:
    return Round(number, number, 0, (Node("a", "a", workers),), "a", 29500)


def said(core: AgentCore, *events: Event) -> list[Effect]:
    """What all these together have done, but for lines of the log."""
    return [effect for event in events for effect in core.step(event) if not isinstance(effect, Say)]


def running() -> AgentCore:
    core = AgentCore()
    assert said(core, Begun()) == [Join()]
    assert said(core, Joined(round_of())) == [StartWorkers(round_of())]
    return core


def ended(effects: list[Effect]) -> Outcome:
    (effect,) = effects
    assert isinstance(effect, End)
    return effect.outcome


def test_a_run_succeeds_when_all_workers_have_here_and_elsewhere() -> None:
    core = running()
    assert said(core, WorkerExited(1, WELL)) == []
    assert said(core, WorkerExited(0, WELL)) == [AwaitOthers()]
    assert ended(said(core, OthersFinished())) == Outcome(Ending.SUCCEEDED)
    assert core.state is WorkerState.SUCCEEDED


def test_a_failure_is_told_before_the_others_are_stopped_and_all_start_again() -> None:
    core = running()
    count, stop = said(core, WorkerExited(1, BADLY))
    assert isinstance(count, CountFailure)
    assert isinstance(stop, StopWorkers)
    assert not stop.for_good
    assert said(core, WorkerExited(0, BADLY)) == [], "its echo is no failure of its own"
    assert said(core, FailureCounted(True)) == [], "something still lives"
    assert said(core, WorkersStopped()) == [Join()]
    assert said(core, Joined(round_of(1))) == [StartWorkers(round_of(1))]


def test_without_a_restart_left_the_run_has_failed() -> None:
    core = running()
    said(core, WorkerExited(1, BADLY), WorkersStopped())
    outcome = ended(said(core, FailureCounted(False)))
    assert outcome.ending is Ending.FAILED
    assert "exit code 1" in outcome.text
    assert core.state is WorkerState.FAILED


@pytest.mark.parametrize("code", [USAGE, DO_NOT_RETRY])
def test_a_worker_can_say_that_a_restart_is_in_vain(code: int) -> None:
    core = running()
    (stop,) = said(core, WorkerExited(0, Exit(ExitKind.ERROR, code)))
    assert isinstance(stop, StopWorkers)
    assert ended(said(core, WorkersStopped())).ending is Ending.FAILED


def test_a_worker_can_say_that_its_node_is_the_cause() -> None:
    core = running()
    leave, stop = said(core, WorkerExited(0, Exit(ExitKind.ERROR, UNFIT_NODE)))
    assert leave == Leave()
    assert isinstance(stop, StopWorkers)
    assert stop.for_good
    assert ended(said(core, WorkersStopped())).ending is Ending.UNFIT


def test_a_call_off_starts_all_again_and_counts_nothing() -> None:
    core = running()
    (stop,) = said(core, CalledOff("node b is gone"))
    assert isinstance(stop, StopWorkers)
    assert said(core, CalledOff("once more")) == []
    assert said(core, WorkerExited(0, BADLY)) == [], "it lost its peers"
    assert said(core, WorkersStopped()) == [Join()]


def test_a_call_off_promises_no_restart_for_perhaps_none_is_left() -> None:
    assert running().step(CalledOff("workers failed on b"))[0] == Say(
        "Stopping all workers: workers failed on b"
    )


def test_who_has_finished_starts_again_with_the_others() -> None:
    core = running()
    said(core, WorkerExited(0, WELL), WorkerExited(1, WELL))
    assert said(core, CalledOff("workers failed on b")) == [Join()]
    assert said(core, OthersFinished()) == [], "of the round before"
    assert said(core, Joined(round_of(1))) == [StartWorkers(round_of(1))]


def test_a_hang_is_a_failure_unless_it_holds_what_a_new_worker_needs() -> None:
    core = running()
    count, _ = said(core, WorkerHangs(0, "no progress"))
    assert isinstance(count, CountFailure)
    assert core.state is WorkerState.UNHEALTHY
    core = running()
    said(core, WorkerHangs(0, "state D", is_stuck=True))
    assert ended(said(core, WorkersStopped((0,)))) == Outcome(Ending.FAILED, "state D")


def test_what_cannot_be_killed_ends_the_run() -> None:
    core = running()
    said(core, WorkerExited(0, BADLY), FailureCounted(True))
    assert "SIGKILL" in ended(said(core, WorkersStopped((1,)))).text


def test_a_signal_ends_the_workers_and_a_second_one_at_once() -> None:
    core = running()
    leave, stop = said(core, Signalled(signal.SIGINT))
    assert leave == Leave(), "the others need not find out by themselves"
    assert isinstance(stop, StopWorkers)
    assert (stop.signal, stop.for_good) == (signal.SIGINT, True)
    assert said(core, Signalled(signal.SIGINT)) == [KillWorkers()]
    assert ended(said(core, WorkersStopped())) == Outcome(Ending.SIGNALLED, signal=signal.SIGINT)


def test_a_signal_during_a_restart_ends_the_run_before_it() -> None:
    core = running()
    said(core, WorkerExited(0, BADLY), Signalled(signal.SIGTERM))
    assert ended(said(core, WorkersStopped())).ending is Ending.SIGNALLED


@pytest.mark.parametrize("late", [Joined(round_of()), NotJoined("closed")])
def test_a_signal_while_the_nodes_meet_ends_at_once(late: Event) -> None:
    core = AgentCore()
    said(core, Begun())
    assert ended(said(core, Signalled(signal.SIGTERM))).signal == signal.SIGTERM
    assert said(core, late) == []


def test_a_worker_that_cannot_be_started_ends_the_run_without_a_restart() -> None:
    core = running()
    (stop,) = said(core, NotStarted("no such program"))
    assert isinstance(stop, StopWorkers)
    assert ended(said(core, WorkersStopped())) == Outcome(Ending.NOT_STARTED, "no such program")


def test_nodes_that_do_not_come_together_end_it() -> None:
    core = AgentCore()
    said(core, Begun())
    assert ended(said(core, NotJoined("1 of 2 nodes"))) == Outcome(Ending.NO_ROUND, "1 of 2 nodes")


def test_adopted_workers_go_on() -> None:
    core = AgentCore()
    assert said(core, Adopted(round_of(3, workers=3), frozenset({0, 2}))) == []
    assert said(core, WorkerExited(2, WELL), WorkerExited(0, WELL)) == [AwaitOthers()]
