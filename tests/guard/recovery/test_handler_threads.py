"""Thread safety of FailureHandler, which restarts failed workers in ProcGuard's process supervisor.

The workers are simulated. A recovery stops the workers, restarts them, and optionally waits until they are
ready. Tasks are work items that are assigned to workers.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from random import Random

import pytest

from procguard.guard.recovery.failures import OutcomeKind, RecoveryOutcome
from tests.guard.recovery.test_handler_random import memory_directory
from tests.guard.recovery.world import Guard, World, workers_with_tasks
from tests.harness.waiting import DEADLINE_S


def guard_of(world: World, configs: str = "abcd", **hooks: object) -> Guard:
    guard = Guard(
        world, None, workers_with_tasks(configs, max_restarts=1000), lambda place: None, {}, **hooks
    )
    guard.failures.start(list(configs))
    return guard


@pytest.mark.parametrize("seed", range(4))
def test_concurrent_failure_reports_and_commands_do_not_deadlock_or_corrupt_the_state(seed: int) -> None:
    """Six threads randomly report failures and stop, start or restart workers.

    Afterward, the running workers and their tasks must match the recorded state.
    """
    print(f"seed {seed}")
    with memory_directory() as directory:
        world = World()
        configs = workers_with_tasks("abcd", max_restarts=1000, restart_delay=0.0)
        guard = Guard(
            world, directory / "state.json", configs, lambda place: None, {"task_reassignment": True}
        )
        guard.failures.start(configs)
        guard.manager.on_start = guard.manager.on_stop = lambda worker_id: switch.wait(0.0005)
        switch = threading.Event()
        errors: list[BaseException] = []

        def run_random_actions(random: Random) -> None:
            try:
                for _ in range(12):
                    worker_id = random.choice("abcd")
                    what = random.choice(["fail", "fail", "hang", "stop", "start", "restart"])
                    if what == "fail":
                        world.end(worker_id)
                    if what in ("fail", "hang"):
                        guard.failures.handle_failure([worker_id])
                    else:
                        getattr(guard.failures, what)([worker_id])
            except BaseException as error:  # noqa: BLE001 - the main thread asserts that no error occurred
                errors.append(error)

        threads = [
            threading.Thread(target=run_random_actions, args=(Random(f"{seed} {n}"),), daemon=True)
            for n in range(6)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(DEADLINE_S)
            assert not thread.is_alive(), "a deadlock"
        assert errors == []
        guard.failures.resume()
        document = guard.state.document
        assert document.recovery is None
        assert world.duplicated_tasks == []
        for worker_id, record in document.workers.items():
            assert (worker_id in world.living) == (record.wanted is not False and not record.left_out)
            if worker_id in world.living:
                assert sorted(world.living[worker_id].tasks) == sorted(guard.state.tasks_of(worker_id))
        guard.state.close()


def test_report_failure_returns_immediately_and_passes_the_recovery_outcome_to_a_callback() -> None:
    """A second failure is reported during the recovery, so both reports get the same outcome."""
    world, entered, release = World(), threading.Event(), threading.Event()

    class BlockingCheckpointHook:
        def before_stop(self, worker_ids: Sequence[str]) -> None:
            entered.set()
            assert release.wait(DEADLINE_S)

        def after_restart(self, worker_ids: Sequence[str]) -> None:
            pass

    guard = guard_of(world, checkpoint=BlockingCheckpointHook())
    delivered, outcomes = threading.Event(), []

    def on_outcome(outcome: RecoveryOutcome) -> None:
        outcomes.append(outcome)
        if len(outcomes) == 2:
            delivered.set()

    world.end("a")
    guard.failures.report_failure(["a"], then=on_outcome)
    assert entered.wait(DEADLINE_S)
    world.end("b")
    guard.failures.report_failure(["b"], then=on_outcome)
    assert guard.failures.in_progress
    release.set()
    assert delivered.wait(DEADLINE_S)
    assert [(outcome.kind, outcome.failed) for outcome in outcomes] == [
        (OutcomeKind.RECOVERED, ("a", "b"))
    ] * 2
    assert world.starts == {"a": 2, "b": 2, "c": 2, "d": 2}


def test_stop_command_does_not_wait_for_an_ongoing_recovery_and_the_worker_stays_stopped() -> None:
    world, stopped = World(), threading.Event()
    asked: list[tuple[str, ...]] = []

    class Ready:
        """An adapter that reports the workers as ready only after worker "c" has been stopped."""

        def wait_ready(self, worker_ids: Sequence[str], timeout_s: float) -> bool:
            asked.append(tuple(worker_ids))
            if "c" in worker_ids:
                operator.start()
                assert stopped.wait(DEADLINE_S)
                return False
            return True

    def stop() -> None:
        answers.append(guard.failures.stop(["c"]))
        stopped.set()

    answers: list[dict[str, bool]] = []
    operator = threading.Thread(target=stop, daemon=True)
    guard = guard_of(world, adapter=Ready())
    world.end("a")
    outcome = guard.failures.handle_failure(["a"])
    assert outcome.kind is OutcomeKind.RECOVERED
    assert answers == [{"c": True}]
    assert asked == [("a", "b", "c", "d"), ("a", "b", "d")]
    assert set(world.living) == set("abd")


def test_closing_the_handler_interrupts_a_recovery_that_is_waiting_for_workers_to_become_ready() -> None:
    world, asked = World(), threading.Event()

    class NeverReady:
        def wait_ready(self, worker_ids: Sequence[str], timeout_s: float) -> bool:
            asked.set()
            return False

    guard = guard_of(world, adapter=NeverReady())
    guard.failures._clock.sleep = guard.failures._closing.wait
    world.end("a")
    outcomes: list[RecoveryOutcome] = []
    guard.failures.report_failure(["a"], then=outcomes.append)
    assert asked.wait(DEADLINE_S)
    guard.failures.close()
    assert guard.failures.in_progress
    assert guard.failures.handle_failure(["b"]).kind is OutcomeKind.INTERRUPTED
