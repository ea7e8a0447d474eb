"""How FailureHandler responds to worker failures and operator commands.

The handler is part of the guard, ProcGuard's process supervisor. The ``machine`` fixture simulates the worker
processes and the clock. The "next guard" is a guard that starts later with the same state file.

In a recovery, the handler stops workers (the stop phase) and then restarts them (the start phase). If a
communication adapter is configured, it then waits until the workers form a quorum (the quorum wait). Tasks
are work items that are assigned to workers. A worker has "finished" if it exited successfully.

In test names, ``stop_all`` means the setting ``stop_all_on_failure``. It is on by default, and makes a
recovery restart the healthy workers too.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from procguard.config.worker import WorkerConfig
from procguard.errors import GuardError, UsageError
from procguard.guard.recovery.chain import EXIT_GAVE_UP
from procguard.guard.recovery.failures import OutcomeKind
from procguard.guard.recovery.handler import FailureHandler
from procguard.guard.recovery.hooks import call_with_timeout
from procguard.guard.recovery.state import StateManager
from procguard.guard.recovery.workers import tasks_path
from procguard.process.exits import Stop, StopReason, WorkerState
from tests.guard.recovery.world import FakeManager, Guard, World, by_id, worker, workers_with_tasks

NO_STOP_ALL = {"stop_all_on_failure": False}
REASSIGN = {"task_reassignment": True}
ABC = workers_with_tasks("abc")


class Machine:
    """Simulated worker processes and a clock, with the successive guards that supervise those workers."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.world = World()
        self.guards: list[Guard] = []

    def guard(self, configs: dict[str, WorkerConfig] = ABC, **settings: Any) -> Guard:
        """Create the next guard, treating the previous one as dead."""
        self.end()
        hooks = {name: settings.pop(name) for name in ("adapter", "checkpoint") if name in settings}
        self.guards.append(Guard(self.world, self.path, configs, lambda place: None, settings, **hooks))
        return self.guards[-1]

    def running(self, configs: dict[str, WorkerConfig] = ABC, **settings: Any) -> Guard:
        """Create a guard, start all its workers, and clear the recorded starts and calls."""
        guard = self.guard(configs, **settings)
        guard.failures.resume(configs)
        self.world.starts.clear()
        guard.manager.asked.clear()
        return guard

    def fail(self, guard: Guard, *worker_ids: str) -> Any:
        for worker_id in worker_ids:
            self.world.end(worker_id)
        return guard.failures.handle_failure(worker_ids)

    def end(self) -> None:
        for guard in self.guards:
            guard.state.close()


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    machine = Machine(tmp_path / "state.json")
    yield machine
    machine.end()


# --- recovery sequence


def test_handler_with_default_settings_restarts_all_workers_when_one_fails(tmp_path: Path) -> None:
    manager = FakeManager(World(), ABC, lambda place: None)
    state = StateManager(tmp_path / "state.json")
    for worker_id in ABC:
        manager.start_worker(worker_id)
    manager.world.end("b")
    outcome = FailureHandler(state, manager, {}).handle_failure(["b"])
    assert outcome
    assert (outcome.kind, outcome.failed, outcome.restarted) == (
        OutcomeKind.RECOVERED,
        ("b",),
        ("a", "b", "c"),
    )
    assert set(manager.world.living) == set("abc")
    state.close()


def test_recovery_stops_all_workers_before_it_restarts_any(machine: Machine) -> None:
    guard = machine.running()
    assert machine.fail(guard, "b").kind is OutcomeKind.RECOVERED
    asked = [reported.split()[0] for reported in guard.manager.asked]
    assert asked == ["stop"] * 3 + ["start"] * 3
    assert not guard.failures.in_progress
    assert [outcome.failed for outcome in guard.failures.history] == [("b",)]


def test_without_stop_all_only_the_failed_worker_restarts(machine: Machine) -> None:
    guard = machine.running(**NO_STOP_ALL)
    assert machine.fail(guard, "b").restarted == ("b",)
    assert guard.manager.asked == ["stop b", "start b"]
    assert machine.world.stops == {}


def test_simultaneous_failures_cause_one_recovery(machine: Machine) -> None:
    guard = machine.running()
    outcome = machine.fail(guard, "a", "c")
    assert (outcome.failed, outcome.restarted) == (("a", "c"), ("a", "b", "c"))
    assert machine.world.starts == {"a": 1, "b": 1, "c": 1}


def test_failure_during_the_stop_phase_is_handled_in_the_same_recovery(machine: Machine) -> None:
    guard = machine.running(**NO_STOP_ALL)

    def crash_second_worker(worker_id: str) -> None:
        if worker_id == "a" and "b" in machine.world.living:
            machine.world.end("b")
            call_with_timeout(lambda: guard.failures.handle_failure(["b"]), 10.0)

    guard.manager.on_stop = crash_second_worker
    outcome = machine.fail(guard, "a")
    assert (outcome.failed, outcome.restarted) == (("a", "b"), ("a", "b"))
    assert len(guard.failures.history) == 1


@pytest.mark.parametrize(
    ("settings", "expected_failed_per_recovery", "expected_starts"),
    [({}, [("b", "a")], {"a": 2, "b": 2, "c": 2}), (NO_STOP_ALL, [("b",), ("a",)], {"a": 1, "b": 1})],
    ids=["all workers stop again", "a separate recovery"],
)
def test_all_workers_end_up_running_if_a_second_worker_fails_during_the_start_phase(
    machine: Machine,
    settings: dict[str, Any],
    expected_failed_per_recovery: list[Any],
    expected_starts: dict[str, int],
) -> None:
    """With ``stop_all_on_failure``, the same recovery stops and restarts all workers again.

    Without it, a separate recovery restarts the second worker.
    """
    guard = machine.running(**settings)

    def crash(worker_id: str) -> None:
        guard.manager.on_start = lambda worker_id: None
        machine.world.end("a")
        call_with_timeout(lambda: guard.failures.handle_failure(["a"]), 10.0)

    guard.manager.on_start = crash
    machine.fail(guard, "b")
    assert [outcome.failed for outcome in guard.failures.history] == expected_failed_per_recovery
    assert set(machine.world.living) == set("abc")
    assert machine.world.starts == expected_starts
    assert guard.state.get_worker_state("b")["restarts"] == 1


def test_hung_worker_is_stopped_and_restarted_as_a_new_process(machine: Machine) -> None:
    guard = machine.running(**NO_STOP_ALL)
    before = machine.world.living["b"].pid
    assert guard.failures.handle_failure(["b"]).restarted == ("b",)
    assert machine.world.living["b"].pid != before


def test_stop_reason_is_watchdog_for_a_hung_worker_and_recovery_for_all_other_workers(
    machine: Machine,
) -> None:
    """The handler records a ``StopReason`` for each worker that it stops."""
    guard = machine.running()
    why = "no heartbeat for 10.0 s"
    assert guard.failures.handle_failure(["b", "c"], hung={"b": why})
    stopped = Stop(StopReason.RECOVERY)
    assert guard.manager.reasons == {"a": stopped, "b": Stop(StopReason.WATCHDOG, why), "c": stopped}
    assert machine.fail(guard, "a")
    assert guard.manager.reasons == {"a": stopped, "b": stopped, "c": stopped}


def test_worker_that_hangs_during_the_stop_phase_of_a_recovery_is_recorded_as_hung(machine: Machine) -> None:
    """The worker is added to the ongoing recovery, and is stopped with ``StopReason.WATCHDOG``."""
    guard = machine.running(**NO_STOP_ALL)

    def hang(worker_id: str) -> None:
        guard.manager.on_stop = lambda worker_id: None
        guard.failures.report_failure(["b"], hung={"b": "no heartbeat"})

    guard.manager.on_stop = hang
    assert machine.fail(guard, "a").failed == ("a", "b")
    assert guard.manager.reasons["b"] == Stop(StopReason.WATCHDOG, "no heartbeat")


def test_worker_that_hangs_during_the_checkpoint_hook_of_a_recovery_is_recorded_as_hung(
    machine: Machine,
) -> None:
    """The worker is added to the ongoing recovery, and is stopped with ``StopReason.WATCHDOG``."""

    class Checkpoints:
        def before_stop(self, worker_ids: Sequence[str]) -> None:
            guard.failures.handle_failure(["b"], hung={"b": "no heartbeat"})

        def after_restart(self, worker_ids: Sequence[str]) -> None:
            pass

    guard = machine.running(checkpoint=Checkpoints())
    assert machine.fail(guard, "a").failed == ("a", "b")
    assert guard.manager.reasons["b"] == Stop(StopReason.WATCHDOG, "no heartbeat")


def test_failure_report_for_an_earlier_pid_of_a_restarted_worker_is_ignored(machine: Machine) -> None:
    guard = machine.running()
    before = machine.world.living["b"].pid
    guard.failures.restart(["b"])
    machine.world.starts.clear()
    outcome = guard.failures.handle_failure(["b"], pids={"b": before})
    assert outcome.kind is OutcomeKind.NOTHING_TO_DO
    assert machine.world.starts == {}


def test_failure_report_is_ignored_while_the_worker_waits_for_its_restart_delay_to_expire(
    machine: Machine,
) -> None:
    guard = machine.running(**NO_STOP_ALL)
    machine.fail(guard, "b")
    machine.fail(guard, "b")
    assert guard.manager.get_worker_status("b").state is WorkerState.WAITING
    assert guard.failures.handle_failure(["b"]).kind is OutcomeKind.NOTHING_TO_DO


def test_without_auto_recovery_no_worker_is_stopped_or_started(machine: Machine) -> None:
    guard = machine.running(enable_auto_recovery=False)
    outcome = machine.fail(guard, "b")
    assert not outcome
    assert outcome.kind is OutcomeKind.DISABLED
    assert guard.manager.asked == []


def test_without_auto_recovery_a_clean_exit_is_not_logged_as_a_failure(
    machine: Machine, caplog: pytest.LogCaptureFixture
) -> None:
    guard = machine.running(enable_auto_recovery=False)
    machine.world.end("b", WorkerState.FINISHED)
    assert guard.failures.handle_end(["b"]).kind is OutcomeKind.DISABLED
    assert "b exited successfully; enable_auto_recovery is off" in caplog.text
    assert "failed" not in caplog.text


def test_unknown_worker_ids_raise_an_error_that_names_them(
    machine: Machine, caplog: pytest.LogCaptureFixture
) -> None:
    guard = machine.running(**NO_STOP_ALL)
    with pytest.raises(UsageError, match="failed_workers: 'x', 'y': not registered"):
        guard.failures.handle_failure(["x", "y"])
    with pytest.raises(UsageError, match="no worker 'x'; known workers: a, b, c"):
        guard.failures.start(["x"])
    # If a failure report also includes a known worker, that worker is recovered and the unknown ID is only
    # logged.
    assert machine.fail(guard, "a", "x").restarted == ("a",)
    assert "'x'" in caplog.text
    assert guard.failures.handle_failure([]).kind is OutcomeKind.NOTHING_TO_DO


def test_dependencies_start_before_their_dependents_at_startup_and_in_a_recovery(machine: Machine) -> None:
    configs = by_id(worker("a", depends_on=["b"]), worker("b", depends_on=["c"]), worker("c"), worker("d"))
    guard = machine.guard(configs)
    guard.failures.resume(configs)
    assert guard.manager.asked == ["start c", "start d", "start b", "start a"]
    guard.manager.asked.clear()
    machine.fail(guard, "c")
    assert guard.manager.asked[4:] == ["start c", "start d", "start b", "start a"]


def test_a_dependent_waits_for_the_delayed_start_of_its_dependency(machine: Machine) -> None:
    configs = by_id(worker("a", depends_on=["b"]), worker("b", restart_delay=8.0), worker("c"))
    guard = machine.running(configs)
    machine.fail(guard, "b")
    began = machine.world.now
    seen: dict[str, float] = {}
    guard.manager.on_start = lambda worker_id: seen.update({worker_id: machine.world.now - began})
    machine.fail(guard, "b")
    assert seen == {"c": 0.0, "b": pytest.approx(8.0, abs=0.1), "a": pytest.approx(8.0, abs=0.1)}


def test_worker_starts_with_a_single_warning_if_its_dependencies_never_become_ready(
    machine: Machine, caplog: pytest.LogCaptureFixture
) -> None:
    slow = worker("c", restart_delay=8.0, start_period=9.0)
    configs = by_id(worker("a", depends_on=["b", "c"]), worker("b", start_period=1.0), slow)
    guard = machine.running(configs)
    starting = guard.manager.get_worker_status
    guard.manager.get_worker_status = lambda w: (  # type: ignore[method-assign]
        replace(starting(w), state=WorkerState.STARTING)
        if w in ("b", "c") and w in machine.world.living
        else starting(w)
    )
    caplog.clear()
    machine.fail(guard, "a")
    assert set(machine.world.living) == {"a", "b", "c"}
    [reported] = [record.message for record in caplog.records if "depends_on" in record.message]
    assert "b, c" in reported


# --- tasks


def test_a_failed_worker_restarts_with_its_own_tasks(machine: Machine) -> None:
    guard = machine.running()
    guard.state.add_task("more", payload={"shard": 7}, worker_id="b")
    machine.fail(guard, "b")
    process = machine.world.living["b"]
    assert process.tasks == ("tb", "more")
    path = tasks_path(machine.path, "b")
    assert process.environment["PROCGUARD_TASKS_FILE"] == str(path)
    assert path.read_text(encoding="utf-8").count("task_id") == 2
    assert '"shard": 7' in path.read_text(encoding="utf-8")


def test_state_files_in_one_directory_have_separate_task_files() -> None:
    assert tasks_path(Path("run/job.1"), "a") == Path("run/job.1.d/tasks/a.json")
    assert tasks_path(Path("run/job.2"), "a") == Path("run/job.2.d/tasks/a.json")
    assert tasks_path(Path("run/job"), "a") == Path("run/job.d/tasks/a.json")


def test_with_task_reassignment_a_failed_worker_stays_down_and_its_tasks_go_to_another_worker(
    machine: Machine,
) -> None:
    """The tasks go to the healthy worker that has the fewest tasks."""
    guard = machine.running(**REASSIGN)
    guard.state.add_task("more", worker_id="b")
    outcome = machine.fail(guard, "a")
    assert outcome.kind is OutcomeKind.DEGRADED
    assert outcome.left_out == (("a", "its tasks were reassigned to c"),)
    assert guard.state.tasks_of("c") == ["ta", "tc"]
    assert machine.world.holders() == {"tb": ["b"], "more": ["b"], "tc": ["c"], "ta": ["c"]}
    assert guard.failures.start(["a"]) == {"a": True}
    assert machine.world.living["a"].tasks == ()
    assert guard.state.get_worker_state("a")["left_out"] == ""


def test_healthy_worker_that_receives_a_reassigned_task_is_restarted_even_without_stop_all(
    machine: Machine,
) -> None:
    guard = machine.running(**REASSIGN, **NO_STOP_ALL)
    machine.fail(guard, "c")
    assert guard.manager.asked == ["stop a", "stop c", "start a"]
    assert machine.world.living["a"].tasks == ("ta", "tc")


def test_failed_worker_without_tasks_restarts_even_with_task_reassignment(machine: Machine) -> None:
    guard = machine.running(by_id(worker("a"), worker("b")), **REASSIGN)
    assert machine.fail(guard, "a").restarted == ("a", "b")


def test_failed_workers_restart_with_their_own_tasks_if_no_healthy_worker_can_take_them(
    machine: Machine,
) -> None:
    guard = machine.running(**REASSIGN)
    outcome = machine.fail(guard, "a", "b", "c")
    assert (outcome.moves, outcome.restarted) == ((), ("a", "b", "c"))
    assert machine.world.holders() == {"ta": ["a"], "tb": ["b"], "tc": ["c"]}


def test_tasks_are_queued_if_all_workers_fail_permanently_and_go_to_the_next_worker_that_starts(
    machine: Machine,
) -> None:
    guard = machine.running(workers_with_tasks("ab", restart="never"), **REASSIGN, **NO_STOP_ALL)
    machine.fail(guard, "a", "b")
    assert guard.state.task_queue() == ["ta", "tb"]
    guard.failures.start(["b"])
    assert machine.world.living["b"].tasks == ("ta", "tb")
    assert guard.state.task_queue() == []


def test_queued_tasks_of_a_removed_worker_go_to_the_next_worker_that_restarts_after_a_failure(
    machine: Machine,
) -> None:
    """The tasks stay in the queue while a full disk prevents the guard from saving the assignment."""
    guard = machine.running(workers_with_tasks("ab"), **NO_STOP_ALL)
    guard.state.add_task("left", worker_id="gone")
    guard.state.forget_worker("gone")
    guard.state.full = True
    machine.fail(guard, "a")
    assert guard.state.task_queue() == ["left"], "no task moves while the disk is full"
    guard.state.full = False
    machine.fail(guard, "b")
    assert machine.world.living["b"].tasks == ("tb", "left")
    assert guard.state.task_queue() == []


def test_recovery_does_not_assign_tasks_that_the_user_added_to_the_queue(machine: Machine) -> None:
    guard = machine.running()
    guard.state.enqueue_task("later")
    machine.fail(guard, "a")
    assert guard.state.task_queue() == ["later"]
    assert "later" not in machine.world.holders()


def test_failed_worker_restarts_with_its_own_tasks_if_a_full_disk_prevents_saving_a_reassignment(
    machine: Machine, caplog: pytest.LogCaptureFixture
) -> None:
    guard = machine.running(**REASSIGN)
    guard.state.full = True
    outcome = machine.fail(guard, "a")
    assert (outcome.kind, outcome.moves) == (OutcomeKind.RECOVERED, ())
    assert machine.world.holders() == {"ta": ["a"], "tb": ["b"], "tc": ["c"]}
    assert "not reassigned" in caplog.text


def test_task_list_too_large_for_an_environment_variable_is_passed_to_the_worker_only_in_a_file(
    machine: Machine,
) -> None:
    guard = machine.running()
    guard.state._auto_save = False  # Disabling auto-save avoids 6000 writes of the state file.
    for number in range(6000):
        guard.state.add_task(f"a task with quite a long name {number}", worker_id="b")
    guard.state._auto_save = True
    machine.fail(guard, "b")
    environment = machine.world.living["b"].environment
    assert "PROCGUARD_TASKS" not in environment
    assert tasks_path(machine.path, "b").read_text(encoding="utf-8").count("task_id") == 6001


# --- restarts


def test_restart_delay_grows_with_each_failure_and_recovery_fails_at_the_restart_limit(
    machine: Machine,
) -> None:
    guard = machine.running(workers_with_tasks("ab", max_restarts=3, restart_delay=2.0))
    delays = []
    for _ in range(3):
        began = machine.world.now
        machine.fail(guard, "a")
        while "a" not in machine.world.living:
            guard.advance(0.25)
        delays.append(machine.world.now - began)
    assert delays == [0.0, 2.0, 4.0]
    outcome = machine.fail(guard, "a")
    assert (outcome.kind, outcome.exit_code) == (OutcomeKind.GAVE_UP, EXIT_GAVE_UP)
    assert outcome.reason == "a failed again after 3 restarts within 300 s (max_restarts)"
    assert machine.world.living == {}
    assert guard.failures.handle_failure(["b"]).kind is OutcomeKind.GAVE_UP
    assert guard.failures.gave_up is not None
    assert guard.failures.gave_up.reason == outcome.reason


def test_restart_caused_by_the_failure_of_another_worker_does_not_count_toward_the_restart_limit(
    machine: Machine,
) -> None:
    guard = machine.running(workers_with_tasks("ab", max_restarts=2))
    for victim in ("a", "b", "a", "b"):
        assert machine.fail(guard, victim).kind is OutcomeKind.RECOVERED
        guard.advance(5.0)
    assert guard.state.get_worker_state("b")["restarts"] == 2


def test_worker_never_reaches_its_restart_limit_if_its_failures_are_a_full_restart_window_apart(
    machine: Machine,
) -> None:
    guard = machine.running(workers_with_tasks("a", max_restarts=1, restart_window=100.0))
    for _ in range(4):
        assert machine.fail(guard, "a").kind is OutcomeKind.RECOVERED
        assert "a" in machine.world.living
        guard.advance(100.0)


def test_without_stop_all_only_the_worker_at_its_restart_limit_stays_down(machine: Machine) -> None:
    guard = machine.running(workers_with_tasks("ab", max_restarts=0), **NO_STOP_ALL)
    outcome = machine.fail(guard, "a")
    assert outcome.kind is OutcomeKind.DEGRADED
    assert outcome.left_out == (("a", "failed, and restarts are disabled (max_restarts 0)"),)
    assert guard.state.get_worker_state("a")["exhausted"]
    assert set(machine.world.living) == {"b"}
    guard.failures.start(["a"])
    assert set(machine.world.living) == {"a", "b"}
    assert not guard.state.get_worker_state("a")["exhausted"]


def test_failed_worker_stays_stopped_if_its_restart_policy_is_never(machine: Machine) -> None:
    guard = machine.running(by_id(worker("a", restart="never"), worker("b")))
    outcome = machine.fail(guard, "a")
    assert outcome.left_out == (("a", "configured with restart: never"),)
    assert set(machine.world.living) == {"b"}


def test_restarting_a_worker_after_its_clean_exit_does_not_restart_the_other_workers(
    machine: Machine,
) -> None:
    """A second clean exit in quick succession is subject to the restart delay."""
    guard = machine.running()
    machine.world.end("a", WorkerState.FINISHED)
    assert guard.failures.handle_end(["a"]).restarted == ("a",)
    assert guard.manager.asked == ["stop a", "start a"]
    machine.world.end("a", WorkerState.FINISHED)
    guard.failures.handle_end(["a"])
    assert guard.manager.get_worker_status("a").state is WorkerState.WAITING


def test_worker_that_exits_cleanly_during_a_recovery_is_restarted_without_stopping_the_others(
    machine: Machine,
) -> None:
    slow = worker("b", restart_delay=8.0)
    configs = by_id(worker("a", depends_on=["b"]), slow, worker("h", restart="always"))
    guard = machine.running(configs)
    machine.fail(guard, "b")
    machine.world.starts.clear()

    def finish(worker_id: str) -> None:
        guard.manager.on_start = lambda worker_id: None
        machine.world.end("h", WorkerState.FINISHED)
        call_with_timeout(lambda: guard.failures.handle_end(["h"]), 10.0)

    guard.manager.on_start = finish
    machine.fail(guard, "b")  # The restart delay of worker "b" keeps this recovery in progress for 8 s.
    assert [outcome.failed for outcome in guard.failures.history] == [("b",), ("b",), ("h",)]
    assert machine.world.starts == {"a": 1, "b": 1, "h": 2}


def test_finished_worker_that_a_recovery_has_already_restarted_is_not_restarted_a_second_time(
    machine: Machine,
) -> None:
    """A worker with ``restart: always`` exits cleanly just before another worker fails.

    The recovery restarts both, so the handler ignores the late report of the clean exit.
    """
    guard = machine.running(workers_with_tasks("a", restart="always") | workers_with_tasks("b"))
    machine.world.end("a", WorkerState.FINISHED)
    assert machine.fail(guard, "b").restarted == ("a", "b")
    assert guard.failures.handle_end(["a"]).kind is OutcomeKind.NOTHING_TO_DO
    assert machine.world.starts == {"a": 1, "b": 1}


def test_failure_while_another_worker_restarts_after_a_clean_exit_starts_a_separate_recovery(
    machine: Machine,
) -> None:
    """Worker "b" fails while "a" is being restarted after a clean exit. A separate recovery handles "b"."""
    guard = machine.running(workers_with_tasks("a", restart="always") | workers_with_tasks("bc"))

    def crash(worker_id: str) -> None:
        guard.manager.on_stop = lambda worker_id: None
        machine.world.end("b")
        call_with_timeout(lambda: guard.failures.handle_failure(["b"]), 10.0)

    guard.manager.on_stop = crash
    machine.world.end("a", WorkerState.FINISHED)
    guard.failures.handle_end(["a"])
    assert [outcome.failed for outcome in guard.failures.history] == [("a",), ("b",)]
    assert machine.world.starts == {"a": 2, "b": 1, "c": 1}


def test_recovery_does_not_restart_finished_workers(machine: Machine) -> None:
    guard = machine.running()
    machine.world.end("a", WorkerState.FINISHED)
    assert machine.fail(guard, "b").restarted == ("b", "c")


# --- attempts, timeouts and failed recoveries


def test_failed_start_is_retried_up_to_max_recovery_attempts(machine: Machine) -> None:
    guard = machine.running(max_recovery_attempts=3)
    guard.manager.unstartable = {"b"}
    outcome = machine.fail(guard, "b")
    assert (outcome.kind, outcome.attempts, outcome.exit_code) == (OutcomeKind.GAVE_UP, 3, EXIT_GAVE_UP)
    assert outcome.reason == "b could not be started; reached max_recovery_attempts (3)"
    assert guard.manager.asked.count("start b") == 3
    assert machine.world.starts == {"a": 1, "c": 1}
    assert machine.world.living == {}


@pytest.mark.parametrize(
    ("settings", "expected_outcome", "expected_running"),
    [
        ({}, OutcomeKind.GAVE_UP, set()),
        (NO_STOP_ALL, OutcomeKind.DEGRADED, {"a", "c"}),
        ({"enable_auto_recovery": False}, OutcomeKind.DISABLED, {"a", "c"}),
    ],
)
def test_worker_that_cannot_be_started_when_the_guard_starts_is_reported_as_failed(
    machine: Machine, settings: dict[str, Any], expected_outcome: OutcomeKind, expected_running: set[str]
) -> None:
    """By default, the recovery fails and all workers are stopped.

    If ``stop_all_on_failure`` or auto recovery is off, the other workers keep running.
    """
    guard = machine.guard(**settings)
    guard.manager.unstartable = {"b"}
    outcome = guard.failures.resume(ABC)
    assert (outcome.kind, outcome.failed) == (expected_outcome, ("b",))
    assert bool(outcome) == (expected_outcome is OutcomeKind.DEGRADED)
    if expected_outcome is not OutcomeKind.GAVE_UP:
        assert outcome.left_out == (("b", "could not be started"),)
    assert set(machine.world.living) == expected_running


def test_worker_that_fails_to_start_when_the_guard_starts_is_retried_and_then_runs(machine: Machine) -> None:
    guard = machine.guard(**NO_STOP_ALL)
    guard.manager.unstartable = {"b"}
    guard.manager.on_start = lambda worker_id: guard.manager.unstartable.clear() if worker_id == "c" else None
    outcome = guard.failures.resume(ABC)
    assert (outcome.kind, outcome.failed, outcome.restarted) == (OutcomeKind.RECOVERED, ("b",), ("b",))
    assert set(machine.world.living) == {"a", "b", "c"}


def test_without_stop_all_others_continue_if_a_worker_cannot_start(machine: Machine) -> None:
    guard = machine.running(**NO_STOP_ALL)
    guard.manager.unstartable = {"b"}
    outcome = machine.fail(guard, "b")
    assert (outcome.kind, outcome.left_out) == (OutcomeKind.DEGRADED, (("b", "could not be started"),))
    assert set(machine.world.living) == {"a", "c"}


def test_start_that_fails_once_succeeds_on_the_second_attempt(machine: Machine) -> None:
    guard = machine.running()
    guard.manager.unstartable = {"b"}
    guard.failures._clock.sleep = lambda s: guard.manager.unstartable.clear()
    outcome = machine.fail(guard, "b")
    assert (outcome.kind, outcome.attempts) == (OutcomeKind.RECOVERED, 2)
    assert machine.world.starts == {"a": 1, "b": 1, "c": 1}


def test_tasks_are_not_reassigned_if_the_failed_worker_cannot_be_killed(machine: Machine) -> None:
    guard = machine.running(**REASSIGN, **NO_STOP_ALL)
    guard.manager.unkillable = {"a"}
    outcome = guard.failures.handle_failure(["a"])
    assert (outcome.moves, outcome.left_out) == ((), (("a", "it could not be killed"),))
    assert machine.world.holders() == {"ta": ["a"], "tb": ["b"], "tc": ["c"]}
    # Worker "b" was stopped so that it could take over a task, and was restarted without that task.
    assert machine.world.starts == {"b": 1}


def test_with_stop_all_the_recovery_fails_if_a_worker_cannot_be_killed(machine: Machine) -> None:
    guard = machine.running()
    guard.manager.unkillable = {"c"}
    outcome = machine.fail(guard, "a")
    assert outcome.reason == "c could not be stopped; reached max_recovery_attempts (3)"
    assert set(machine.world.living) == {"c"}


def test_recovery_succeeds_on_the_second_attempt_if_the_stop_phase_times_out(machine: Machine) -> None:
    guard = machine.running(recovery_timeout=20.0)
    guard.manager.on_stop = lambda worker_id: guard.advance(10.0)
    outcome = machine.fail(guard, "b")
    assert (outcome.kind, outcome.attempts) == (OutcomeKind.RECOVERED, 2)
    assert machine.world.starts == {"a": 1, "b": 1, "c": 1}


def test_recovery_fails_if_its_last_attempt_times_out(machine: Machine) -> None:
    guard = machine.running(recovery_timeout=20.0, max_recovery_attempts=1)
    guard.manager.on_stop = lambda worker_id: guard.advance(10.0)
    outcome = machine.fail(guard, "b")
    assert outcome.reason == "took longer than recovery_timeout (20 s); reached max_recovery_attempts (1)"
    assert machine.world.living == {}


@pytest.mark.parametrize("settings", [{}, NO_STOP_ALL])
def test_exception_while_stopping_a_worker_is_logged_and_the_recovery_succeeds_on_a_retry(
    machine: Machine, settings: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    guard = machine.running(**settings)

    def raises(worker_id: str) -> None:
        guard.manager.on_stop = lambda worker_id: None
        raise RuntimeError("injected error")

    guard.manager.on_stop = raises
    outcome = machine.fail(guard, "a", "b")
    assert (outcome.kind, outcome.attempts) == (OutcomeKind.RECOVERED, 2)
    assert "injected error" in caplog.text


class SlowQuorumAdapter:
    """A communication adapter whose workers become ready after ``ready_after_s`` of waiting."""

    def __init__(self, machine: Machine, ready_after_s: float) -> None:
        self.machine = machine
        self.ready_after_s = ready_after_s
        self.asked: list[tuple[str, ...]] = []
        self.on_wait: Callable[[], object] = lambda: None

    def environment(self, worker_id: str) -> dict[str, str]:
        return {"FROM_ADAPTER": worker_id}

    def wait_ready(self, worker_ids: Sequence[str], timeout_s: float) -> bool:
        self.asked.append(tuple(worker_ids))
        self.machine.guards[-1].advance(timeout_s)
        self.ready_after_s -= timeout_s
        self.on_wait()
        return self.ready_after_s <= 0


def test_recovery_completes_only_after_the_restarted_workers_form_a_quorum(machine: Machine) -> None:
    quorum = SlowQuorumAdapter(machine, ready_after_s=0.0)
    guard = machine.running(adapter=quorum)
    quorum.ready_after_s = 12.0
    began = machine.world.now
    assert machine.fail(guard, "b").kind is OutcomeKind.RECOVERED
    assert machine.world.now - began == 12.0
    assert set(quorum.asked) == {("a", "b", "c")}
    assert machine.world.living["c"].environment["FROM_ADAPTER"] == "c"


def test_recovery_restarts_all_workers_max_recovery_attempts_times_and_fails_if_no_quorum_forms(
    machine: Machine,
) -> None:
    guard = machine.running(
        adapter=SlowQuorumAdapter(machine, 10_000.0), recovery_timeout=20.0, max_recovery_attempts=2
    )
    outcome = machine.fail(guard, "b")
    why = "the workers were not ready within recovery_timeout (20 s); reached max_recovery_attempts (2)"
    assert (outcome.kind, outcome.reason) == (OutcomeKind.GAVE_UP, why)
    assert machine.world.starts == {"a": 2, "b": 2, "c": 2}
    # The retry does not count toward the failed worker's restart limit.
    assert guard.state.get_worker_state("b")["restarts"] == 1
    assert 40.0 <= outcome.duration_s <= 42.0


def test_second_failure_during_the_quorum_wait_restarts_all_workers_again_in_the_same_recovery(
    machine: Machine,
) -> None:
    quorum = SlowQuorumAdapter(machine, 3.0)
    guard = machine.running(adapter=quorum)

    def crash() -> None:
        quorum.on_wait = lambda: None
        machine.world.end("a")
        guard.failures.handle_failure(["a"])

    quorum.ready_after_s, quorum.on_wait = 3.0, crash
    outcome = machine.fail(guard, "b")
    assert (outcome.kind, outcome.failed, outcome.attempts) == (OutcomeKind.RECOVERED, ("b", "a"), 1)
    assert machine.world.starts == {"a": 2, "b": 2, "c": 2}
    assert guard.state.get_worker_state("b")["restarts"] == 1


@pytest.mark.parametrize("may_restart", [True, False])
def test_clean_exit_during_the_quorum_wait_is_handled_in_the_same_recovery(
    machine: Machine, may_restart: bool
) -> None:
    """A worker with ``restart: always`` exits cleanly, and the other workers keep running.

    It is restarted if its restart limit allows (``may_restart``). Otherwise, the recovery completes without
    it.
    """
    quorum = SlowQuorumAdapter(machine, 0.0)
    always = workers_with_tasks("a", restart="always", max_restarts=5 if may_restart else 0)
    guard = machine.running(always | workers_with_tasks("bc"), adapter=quorum)

    def finish() -> None:
        quorum.on_wait = lambda: None
        machine.world.end("a", WorkerState.FINISHED)
        call_with_timeout(lambda: guard.failures.handle_end(["a"]), 10.0)

    quorum.ready_after_s, quorum.on_wait = 3.0, finish
    began = machine.world.now
    outcome = machine.fail(guard, "b")
    assert (outcome.attempts, machine.world.now - began) == (1, 3.0)
    if may_restart:
        assert (outcome.kind, machine.world.starts["a"], quorum.asked[-1]) == (
            "recovered",
            2,
            ("a", "b", "c"),
        )
        assert guard.state.get_worker_state("a")["restarts"] == 1
    else:
        assert (outcome.kind, outcome.restarted, quorum.asked[-1]) == ("degraded", ("b", "c"), ("b", "c"))
        assert [worker_id for worker_id, _ in outcome.left_out] == ["a"]
    assert (machine.world.starts["b"], machine.world.starts["c"]) == (1, 1), (
        "a clean exit stops no other worker"
    )
    assert len(guard.failures.history) == 1, "no separate recovery follows"


class RaisingHooks:
    """A checkpoint and communication adapter whose methods all raise."""

    def before_stop(self, worker_ids: Sequence[str]) -> None:
        raise RuntimeError("no space for a checkpoint")

    def after_restart(self, worker_ids: Sequence[str]) -> None:
        raise KeyError("model")

    def wait_ready(self, worker_ids: Sequence[str], timeout_s: float) -> bool:
        raise OSError("no lighthouse")


def test_recovery_succeeds_and_logs_the_errors_if_checkpoint_and_communication_adapters_raise(
    machine: Machine, caplog: pytest.LogCaptureFixture
) -> None:
    guard = machine.running(adapter=RaisingHooks(), checkpoint=RaisingHooks())
    assert machine.fail(guard, "b").kind is OutcomeKind.RECOVERED
    assert all(text in caplog.text for text in ("no space for a checkpoint", "model", "no lighthouse"))


def test_recovery_succeeds_and_logs_a_timeout_if_the_checkpoint_hook_hangs(
    machine: Machine, caplog: pytest.LogCaptureFixture
) -> None:
    over = threading.Event()

    class Hanging(RaisingHooks):
        def before_stop(self, worker_ids: Sequence[str]) -> None:
            over.wait(30.0)

        def after_restart(self, worker_ids: Sequence[str]) -> None:
            pass

    guard = machine.running(checkpoint=Hanging(), recovery_timeout=0.1)
    assert machine.fail(guard, "b").kind is OutcomeKind.RECOVERED
    assert "before_stop timed out" in caplog.text
    over.set()


def test_checkpoint_hook_can_add_a_failure_to_the_current_recovery_but_cannot_start_a_worker(
    machine: Machine,
) -> None:
    reported: list[Any] = []

    class Hook(RaisingHooks):
        def before_stop(self, worker_ids: Sequence[str]) -> None:
            machine.world.end("c")
            reported.append(guard.failures.handle_failure(["c"]))
            with pytest.raises(UsageError, match="from another thread"):
                guard.failures.start(["a"])

    guard = machine.running(checkpoint=Hook())
    outcome = machine.fail(guard, "b")
    assert outcome.failed == ("b", "c")
    assert [answer.kind for answer in reported] == [OutcomeKind.JOINED]


# --- operator commands


def test_worker_stopped_by_an_operator_stays_stopped_across_recoveries_and_guard_restarts(
    machine: Machine,
) -> None:
    guard = machine.running()
    assert guard.failures.stop(["c"]) == {"c": True}
    assert guard.failures.stop("c") == {"c": True}
    machine.fail(guard, "b")
    assert set(machine.world.living) == {"a", "b"}
    guard = machine.guard()
    guard.failures.resume(ABC)
    assert set(machine.world.living) == {"a", "b"}
    assert guard.failures.handle_failure(["c"]).kind is OutcomeKind.NOTHING_TO_DO
    assert guard.failures.start(["c", "a"]) == {"c": True, "a": True}
    assert set(machine.world.living) == {"a", "b", "c"}


@pytest.mark.parametrize("phase_callback", ["on_stop", "on_start"])
def test_worker_that_an_operator_stops_during_a_recovery_is_not_restarted(
    machine: Machine, phase_callback: str
) -> None:
    guard = machine.running()

    def send_stop_command(worker_id: str) -> None:
        setattr(guard.manager, phase_callback, lambda worker_id: None)
        assert guard.failures.stop(["c"]) == {"c": True}

    setattr(guard.manager, phase_callback, send_stop_command)
    assert machine.fail(guard, "b").kind is OutcomeKind.RECOVERED
    assert set(machine.world.living) == {"a", "b"}


def test_next_guard_stops_a_running_worker_whose_stop_request_was_saved_but_not_executed(
    machine: Machine,
) -> None:
    guard = machine.running()
    guard.state.update_worker("c", wanted=False)
    machine.guard().failures.resume(ABC)
    assert set(machine.world.living) == {"a", "b"}


def test_next_guard_keeps_a_manually_started_worker_running_even_if_the_start_was_not_saved(
    machine: Machine,
) -> None:
    """The disk is full when the operator starts the worker, so the state file still marks it as failed."""
    never = workers_with_tasks("a", restart="never") | workers_with_tasks("b")
    guard = machine.running(never, **NO_STOP_ALL)
    machine.fail(guard, "a")
    guard.state.full = True
    guard.failures.start(["a"])
    guard = machine.guard(never, **NO_STOP_ALL)
    assert guard.state.get_worker_state("a")["left_out"]
    guard.failures.resume(never)
    assert guard.state.get_worker_state("a")["left_out"] == ""
    assert set(machine.world.living) == {"a", "b"}


def test_operator_restart_does_not_count_toward_the_restart_limit(machine: Machine) -> None:
    guard = machine.running(workers_with_tasks("ab", max_restarts=1))
    for _ in range(5):
        assert guard.failures.restart(["a"]) == {"a": True}
    assert machine.world.starts == {"a": 5}
    assert guard.state.get_worker_state("a")["restarts"] == 0


def test_commands_return_false_for_workers_that_cannot_be_stopped_or_started(machine: Machine) -> None:
    guard = machine.running()
    guard.manager.unkillable = {"a"}
    assert guard.failures.stop(["a", "b"]) == {"a": False, "b": True}
    assert guard.failures.restart(["a"]) == {"a": False}
    guard.manager.unstartable = {"b"}
    assert guard.failures.start(["b", "c"]) == {"b": False, "c": True}


def test_guard_that_is_shutting_down_rejects_start_and_restart_commands(machine: Machine) -> None:
    guard = machine.running()
    guard.failures.stop(["a"])
    guard.failures.close()
    for ask in (guard.failures.start, guard.failures.restart):
        with pytest.raises(GuardError, match="shutting down"):
            ask(["a"])
    assert guard.state.get_worker_state("a")["wanted"] is False, "the request was not saved"
    with pytest.raises(GuardError, match="shutting down"), guard.failures.between_recoveries() as desired:
        desired.start(["a"])
    assert guard.manager.asked == ["stop a"]


def test_operator_can_start_the_workers_after_a_failed_recovery_and_this_clears_the_failed_state(
    machine: Machine,
) -> None:
    guard = machine.running(workers_with_tasks("ab", max_restarts=0))
    machine.fail(guard, "a")
    assert guard.failures.gave_up
    guard.failures.start(["a", "b"])
    assert guard.failures.gave_up is None
    assert set(machine.world.living) == {"a", "b"}


# --- guard restarts


def test_next_guard_starts_a_worker_when_the_remainder_of_its_restart_delay_has_expired(
    machine: Machine,
) -> None:
    guard = machine.running(**NO_STOP_ALL)
    machine.fail(guard, "b")
    machine.fail(guard, "b")
    machine.world.now += 0.25
    guard = machine.guard(**NO_STOP_ALL)
    guard.failures.resume(ABC)
    assert guard.manager.get_worker_status("b").state is WorkerState.WAITING
    guard.advance(0.5)
    assert "b" not in machine.world.living
    guard.advance(0.25)
    assert "b" in machine.world.living


def test_next_guard_restarts_all_workers_if_one_of_them_crashed_while_no_guard_was_running(
    machine: Machine,
) -> None:
    machine.running()
    machine.world.end("b")
    guard = machine.guard()
    assert guard.failures.resume(ABC).failed == ("b",)
    assert machine.world.starts == {"a": 1, "b": 1, "c": 1}


@pytest.mark.parametrize("c_is_unreachable", [False, True])
def test_next_guard_starts_workers_stopped_by_an_interrupted_shutdown_without_counting_a_failure(
    machine: Machine, c_is_unreachable: bool
) -> None:
    """The first guard stops workers "a" and "b", but exits before it has stopped "c"."""
    configs = workers_with_tasks("ab", restart="never") | workers_with_tasks("c")
    guard = machine.running(configs)
    if c_is_unreachable:  # Worker "c" is either on an unreachable host or slow to exit.
        machine.world.unreachable["c"] = {}
    guard.failures.close()
    for worker_id in "ab":
        machine.world.end(worker_id, WorkerState.STOPPED)
    guard = machine.guard(configs)
    assert guard.failures.resume(configs).kind is OutcomeKind.NOTHING_TO_DO
    assert machine.world.starts == dict.fromkeys("ab" if c_is_unreachable else "abc", 1)
    assert all(record.start_due is None for record in guard.state.document.workers.values())


def test_next_guard_restarts_a_worker_left_running_by_an_interrupted_shutdown_without_a_recovery(
    machine: Machine,
) -> None:
    """The first guard is killed during its shutdown, after it has stopped worker "b" but not "c".

    The next guard restarts both and counts no failure. It does not restart "a", whose host is unreachable.
    """
    guard = machine.running()
    machine.world.unreachable["a"] = {}
    guard.failures.close()
    machine.world.end("b", WorkerState.STOPPED)
    guard = machine.guard()
    # The next guard gets a start notification for "c", because it finds "c" already running.
    guard.failures.worker_started("c")
    join_background_threads(guard)
    assert guard.failures.resume(ABC).kind is OutcomeKind.NOTHING_TO_DO
    assert machine.world.starts == {"b": 1, "c": 1}


def test_next_guard_detects_a_worker_crash_after_earlier_graceful_shutdowns_with_auto_save_off(
    machine: Machine,
) -> None:
    """A flag in the state file marks a shutdown in progress, and must be cleared even without auto-save.

    If the flag stayed set, a later guard would assume that the shutdown had stopped the crashed worker.
    """
    for _ in range(2):
        guard = machine.guard()
        guard.state._auto_save = False
        guard.failures.resume(ABC)
        guard.failures.close()
        for worker_id in "abc":
            machine.world.end(worker_id, WorkerState.STOPPED)
        guard.failures.closed()
        assert not guard.state.document.ending
    killed = machine.guard()
    killed.state._auto_save = False
    killed.failures.resume(ABC)
    # Simulate a SIGKILL of this guard by discarding its unsaved state.
    killed.state._saved_count = killed.state._changes_count
    machine.world.end("b")
    machine.world.starts.clear()
    assert machine.guard().failures.resume(ABC).failed == ("b",)
    assert machine.world.starts == {"a": 1, "b": 1, "c": 1}


def test_worker_crash_is_still_detected_after_a_guard_shuts_down_without_seeing_any_workers(
    machine: Machine,
) -> None:
    """A guard that shuts down before it discovers the running workers must not record that it stopped them.

    Otherwise, the next guard would mistake a later crash for an intentional stop.
    """
    machine.running()
    machine.end()
    blind = Guard(World(), machine.path, ABC, lambda place: None, {})
    blind.failures.close()
    blind.state.close()
    machine.world.end("b")
    assert machine.guard().failures.resume(ABC).failed == ("b",)


def join_background_threads(guard: Guard) -> None:
    """Wait for the handler's background threads."""
    for thread in tuple(guard.failures._background_threads):
        thread.join(30.0)


@pytest.mark.parametrize("graceful", [True, False])
def test_next_guard_reruns_a_finished_worker_only_if_the_previous_guard_shut_down_gracefully(
    machine: Machine, graceful: bool
) -> None:
    guard = machine.running()
    machine.world.end("c", WorkerState.FINISHED)
    guard.failures.worker_finished("c")
    join_background_threads(guard)
    if graceful:
        guard.failures.close()
    machine.world.ended.clear()  # The next guard can learn of the exit only from the state file.
    machine.guard().failures.resume(ABC)
    assert ("c" in machine.world.living) == graceful


def test_finished_worker_is_not_recorded_as_finished_if_an_operator_has_already_restarted_it(
    machine: Machine,
) -> None:
    """A background thread records clean exits. Here it runs only after the operator's start command."""
    guard = machine.running(**NO_STOP_ALL)
    with guard.failures._desired._start_lock:  # Holding this lock blocks the background thread.
        machine.world.end("c", WorkerState.FINISHED)
        guard.failures.worker_finished("c")
        assert guard.failures.start(["c"]) == {"c": True}
    join_background_threads(guard)
    assert guard.state.get_worker_state("c")["left_out"] == ""
    assert machine.fail(guard, "c").restarted == ("c",)


def test_late_report_of_a_clean_exit_does_not_mark_a_worker_as_finished_while_it_is_restarting(
    machine: Machine,
) -> None:
    guard = machine.running()
    machine.world.end("c", WorkerState.FINISHED)

    def report_earlier_exit(worker_id: str) -> None:
        guard.manager.on_start = lambda worker_id: None
        # Report the earlier clean exit of "c" after the start command has begun, but before it has spawned
        # "c".
        guard.failures._desired.record_finished(["c"])

    guard.manager.on_start = report_earlier_exit
    machine.world.end("b")
    guard.failures.start(["b", "c"])
    assert "c" in machine.world.living
    assert guard.state.get_worker_state("c")["left_out"] == ""


def test_stale_clean_exit_is_not_recorded_after_a_later_failure(machine: Machine) -> None:
    """A worker finishes, is restarted, and crashes before its first exit is recorded.

    It must not be marked as finished.
    """
    guard = machine.running()
    with guard.failures._desired._start_lock:
        machine.world.end("c", WorkerState.FINISHED)
        guard.failures.worker_finished("c")
        guard.failures.start(["c"])
        machine.world.end("c")
    join_background_threads(guard)
    assert guard.state.get_worker_state("c")["left_out"] == ""


def test_close_waits_for_the_thread_that_records_a_clean_exit_and_ignores_later_exits(
    machine: Machine,
) -> None:
    """After ``FailureHandler.close()``, no worker is marked as finished in the state file."""
    guard = machine.running()
    closing = threading.Thread(target=guard.failures.close, daemon=True)
    with guard.failures._desired._start_lock:
        machine.world.end("b", WorkerState.FINISHED)
        guard.failures.worker_finished("b")
        closing.start()
        closing.join(0.05)
        assert closing.is_alive()
    closing.join(30.0)
    assert guard.state.get_worker_state("b")["left_out"] == "", "the next guard starts it again"
    machine.world.end("c", WorkerState.FINISHED)
    guard.failures.worker_finished("c")
    join_background_threads(guard)
    assert guard.state.get_worker_state("c")["left_out"] == ""


def test_unreachable_workers_that_reconnect_during_a_recovery_are_all_restarted_by_one_thread(
    machine: Machine,
) -> None:
    guard = machine.running(**NO_STOP_ALL)
    for worker_id in ABC:
        machine.world.unreachable[worker_id] = {}
        guard.failures.handle_failure([worker_id], hung={worker_id: "no heartbeat from its launcher"})
    with guard.failures._recovery_lock:  # Holding this lock simulates a recovery in progress.
        for worker_id in ABC:
            machine.world.reconnect(worker_id)
            guard.failures.worker_returned(worker_id)
        (thread,) = [each for each in guard.failures._background_threads if each.is_alive()]
    thread.join(30.0)
    assert set(machine.world.living) == set(ABC)
    assert not guard.failures._reconnected


def test_saved_start_time_of_a_worker_is_cleared_only_when_it_starts_at_or_after_that_time(
    machine: Machine,
) -> None:
    guard = machine.running()
    guard.state.update_worker("a", start_due=machine.world.now + 5.0)
    guard.failures.worker_started("a")
    join_background_threads(guard)
    assert guard.state.document.workers["a"].start_due is not None
    machine.world.now += 5.0
    guard.failures.worker_started("a")
    guard.failures.worker_started("nobody")
    join_background_threads(guard)
    assert guard.state.document.workers["a"].start_due is None


def test_recovery_log_reports_a_delayed_worker_with_its_restart_delay_instead_of_as_restarted(
    machine: Machine, caplog: pytest.LogCaptureFixture
) -> None:
    guard = machine.running(workers_with_tasks("ab", restart_delay=8.0))
    with caplog.at_level(logging.INFO):
        assert machine.fail(guard, "b").delays_s == ()
        assert "Recovery 1 is over: a, b restarted" in caplog.text
        outcome = machine.fail(guard, "b")
    assert (outcome.delays_s, outcome.text) == ((("b", 8.0),), "recovery of b: b restarts in 8.0 s")
    assert "Recovery 2 is over: a restarted, b restarts in 8.0 s" in caplog.text


def test_operator_start_skips_the_restart_delay(machine: Machine) -> None:
    guard = machine.running(**NO_STOP_ALL)
    machine.fail(guard, "b")
    machine.fail(guard, "b")
    assert guard.failures.start(["b"]) == {"b": True}
    assert "b" in machine.world.living


def test_next_guard_starts_a_worker_configured_to_die_with_its_guard_without_counting_a_failure(
    machine: Machine,
) -> None:
    """The worker has the setting ``on_supervisor_death: kill``."""
    configs = workers_with_tasks("a", on_supervisor_death="kill") | workers_with_tasks("b")
    machine.running(configs)
    machine.world.end("a")
    assert machine.guard(configs).failures.resume(configs).kind is OutcomeKind.NOTHING_TO_DO
    assert machine.world.starts == {"a": 1}


@pytest.mark.parametrize("unreachable", [False, True])
def test_after_a_reboot_all_workers_start_without_a_recovery_and_their_restart_counts_are_reset(
    machine: Machine, unreachable: bool
) -> None:
    configs = workers_with_tasks("ab", max_restarts=1) | workers_with_tasks("c")
    guard = machine.running(configs)
    machine.fail(guard, "a")
    for worker_id in "ab":
        machine.world.end(worker_id)
    if unreachable:  # Worker "c" runs on another machine, which did not reboot.
        machine.world.unreachable["c"] = {}
    else:
        machine.world.end("c")
    machine.end()
    state = StateManager(machine.path, boot_id="another boot")
    machine.world.now = 5.0  # The monotonic clock restarts at boot.
    manager = FakeManager(machine.world, configs, lambda place: None)
    outcome = FailureHandler(state, manager, clock=lambda: machine.world.now).resume("abc")
    assert outcome.kind is OutcomeKind.NOTHING_TO_DO
    assert set(machine.world.living) == {"a", "b", "c"}
    assert state.get_worker_state("a")["restarts"] == 0
    state.close()


def test_next_guard_starts_all_workers_after_a_failed_recovery(
    machine: Machine, caplog: pytest.LogCaptureFixture
) -> None:
    guard = machine.running(workers_with_tasks("ab", max_restarts=0))
    machine.fail(guard, "a")
    guard = machine.guard(workers_with_tasks("ab", max_restarts=0))
    guard.failures.resume("ab")
    assert set(machine.world.living) == {"a", "b"}
    assert guard.failures.gave_up is None
    assert "previous guard: a failed" in caplog.text


def test_next_guard_completes_an_interrupted_recovery_even_if_the_failed_worker_was_removed(
    machine: Machine,
) -> None:
    """The failed worker is removed from the configuration before the next guard starts."""
    guard = machine.running()
    guard.manager.unkillable = {"c"}
    guard.failures._clock.sleep = lambda s: guard.failures._closing.set()
    assert machine.fail(guard, "b").kind is OutcomeKind.INTERRUPTED
    fewer = {name: config for name, config in ABC.items() if name != "b"}
    guard = machine.guard(fewer)
    assert guard.failures.resume(fewer).kind is OutcomeKind.RECOVERED
    assert set(machine.world.living) == {"a", "c"}


def test_next_guard_completes_a_recovery_that_a_graceful_shutdown_interrupted(machine: Machine) -> None:
    quorum = SlowQuorumAdapter(machine, 1000.0)
    guard = machine.running(adapter=quorum)
    quorum.on_wait = guard.failures._closing.set
    assert machine.fail(guard, "b").kind is OutcomeKind.INTERRUPTED
    guard.failures.close()
    assert guard.failures.in_progress
    assert guard.failures.handle_failure(["a"]).kind is OutcomeKind.INTERRUPTED
    quorum.ready_after_s = 0.0
    guard = machine.guard(adapter=quorum)
    assert guard.failures.resume(ABC).kind is OutcomeKind.RECOVERED
    assert not guard.failures.in_progress


def test_next_guard_restarts_the_stopped_workers_before_it_resumes_waiting_for_a_quorum(
    machine: Machine,
) -> None:
    """The first guard shuts down, stopping all workers, while its recovery is waiting for a quorum."""

    class AllRunningQuorumAdapter(SlowQuorumAdapter):
        def wait_ready(self, worker_ids: Sequence[str], timeout_s: float) -> bool:
            super().wait_ready(worker_ids, timeout_s)
            return set(worker_ids) <= set(machine.world.living) and self.ready_after_s <= 0

    quorum = AllRunningQuorumAdapter(machine, 1000.0)
    guard = machine.running(adapter=quorum)
    quorum.on_wait = guard.failures._closing.set
    assert machine.fail(guard, "b").kind is OutcomeKind.INTERRUPTED
    guard.failures.close()
    for worker_id in ABC:
        machine.world.end(worker_id, WorkerState.STOPPED)
    quorum.ready_after_s = 0.0
    outcome = machine.guard(adapter=quorum).failures.resume(ABC)
    assert (outcome.kind, outcome.attempts) == (OutcomeKind.RECOVERED, 1)
    assert set(machine.world.living) == set(ABC)


def test_next_guard_does_not_restart_a_worker_that_finished_during_the_quorum_wait(machine: Machine) -> None:
    quorum = SlowQuorumAdapter(machine, 1000.0)
    guard = machine.running(adapter=quorum)

    def finish_worker_and_interrupt_guard() -> None:
        machine.world.end("c", WorkerState.FINISHED)
        guard.failures._desired.record_finished(["c"])
        guard.failures._closing.set()

    quorum.on_wait = finish_worker_and_interrupt_guard
    assert machine.fail(guard, "b").kind is OutcomeKind.INTERRUPTED
    machine.world.ended.clear()  # The next guard can learn of the exit only from the state file.
    quorum.ready_after_s, quorum.on_wait = 0.0, lambda: None
    assert machine.guard(adapter=quorum).failures.resume(ABC).kind is OutcomeKind.RECOVERED
    assert set(machine.world.living) == {"a", "b"}
    assert quorum.asked[-1] == ("a", "b")


# --- bad input


@pytest.mark.parametrize(
    ("config", "expected_error"),
    [
        ({"stop_all": True}, "recovery.stop_all: unknown key; valid keys: enable_auto_recovery"),
        ({"recovery_timeout": "soon"}, "recovery.recovery_timeout: 'soon': "),
        ({"recovery_timeout": 0}, "recovery.recovery_timeout: 0: "),
        ({"recovery_timeout": float("nan")}, "recovery.recovery_timeout: nan: "),
        ({"max_recovery_attempts": 0}, "recovery.max_recovery_attempts: 0: "),
        ({"task_reassignment": "yes"}, "recovery.task_reassignment: 'yes': "),
    ],
)
def test_invalid_recovery_settings_raise_a_usage_error_that_names_the_setting(
    config: dict[str, Any], expected_error: str
) -> None:
    with pytest.raises(UsageError) as caught:
        FailureHandler(StateManager(), FakeManager(World(), ABC, lambda place: None), config)
    assert str(caught.value).startswith(expected_error)


def test_recovery_works_without_a_state_file(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    manager = FakeManager(World(), ABC, lambda place: None)
    failures = FailureHandler(StateManager(), manager, None)
    failures.start(ABC)
    manager.world.end("a")
    assert failures.handle_failure("a").failed == ("a",)
    assert "PROCGUARD_TASKS_FILE" not in manager.world.living["a"].environment
    assert manager.world.living["a"].tasks == ("ta",)
    assert "Recovery 1 is over: a, b, c restarted" in caplog.text
