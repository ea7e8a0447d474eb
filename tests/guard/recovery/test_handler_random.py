"""Property-based test of failure recovery in the guard (ProcGuard's process supervisor).

Simulated workers crash, hang, or cannot be killed or started, sometimes in the middle of a recovery.
Operators stop, start and restart them. The disk fills up temporarily, and checkpoint hooks raise exceptions.
The guard is killed at random points, and a new guard resumes from its state file. Tasks are work items that
are assigned to workers.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

from hypothesis import example, given, settings
from hypothesis import strategies as st

from procguard.guard.recovery.hooks import call_with_timeout
from procguard.process.exits import WorkerState
from tests.guard.recovery.world import Guard, Killed, KillPoints, World, by_id, worker

NAMES = "abcd"
WORKERS = by_id(
    worker("a", tasks=["a1", "a2"], depends_on=["b"], max_restarts=2),
    worker("b", tasks=["b1"], max_restarts=3, restart_window=60.0),
    worker("c", tasks=["c1", "c2"], restart_delay=0.0, restart="always"),
    worker("d", tasks=["d1"], restart="never"),
)

WORKER_ID = st.sampled_from(NAMES)
WORKER_ID_LISTS = st.lists(WORKER_ID, min_size=1, max_size=3, unique=True)
EVENTS = st.one_of(
    st.tuples(st.just("die"), WORKER_ID_LISTS),
    st.tuples(st.just("die one by one"), WORKER_ID_LISTS),
    st.tuples(st.just("hang"), WORKER_ID_LISTS),
    st.tuples(st.just("finish"), WORKER_ID),
    st.tuples(st.just("disconnect"), WORKER_ID),
    st.tuples(st.just("reconnect"), WORKER_ID),
    st.tuples(st.just("stop"), WORKER_ID_LISTS),
    st.tuples(st.just("start"), WORKER_ID_LISTS),
    st.tuples(st.just("restart"), WORKER_ID_LISTS),
    st.tuples(st.just("unkillable"), st.frozensets(WORKER_ID, max_size=1)),
    st.tuples(st.just("unstartable"), st.frozensets(WORKER_ID, max_size=1)),
    st.tuples(st.just("full disk"), st.booleans()),
    st.tuples(st.just("die while others start"), st.dictionaries(WORKER_ID, WORKER_ID, max_size=2)),
    st.tuples(st.just("die while others stop"), st.dictionaries(WORKER_ID, WORKER_ID, max_size=2)),
    st.tuples(st.just("wait"), st.floats(0.0, 100.0)),
    st.tuples(st.just("kill the guard"), st.none()),
    st.tuples(st.just("shut down the guard"), st.frozensets(WORKER_ID, max_size=2)),
)


class FlakyHooks:
    """Adapters that periodically raise or report that the workers are not ready."""

    def __init__(self) -> None:
        self.count = 0

    def before_stop(self, worker_ids: Sequence[str]) -> None:
        self._maybe_raise()

    def after_restart(self, worker_ids: Sequence[str]) -> None:
        self._maybe_raise()

    def wait_ready(self, worker_ids: Sequence[str], timeout_s: float) -> bool:
        self._maybe_raise()
        return self.count % 2 == 0

    def _maybe_raise(self) -> None:
        self.count += 1
        if self.count % 5 == 0:
            raise RuntimeError("injected hook error")


class Simulation:
    """Applies events in order and replaces the guard whenever it is killed."""

    def __init__(
        self, path: Path, recovery_settings: dict[str, Any], hooks: bool, kill_at: Sequence[int]
    ) -> None:
        self.path = path
        self.recovery_settings = recovery_settings
        self.hooks = FlakyHooks() if hooks else None
        self.world = World()
        self.kill_point = KillPoints(*kill_at)
        self.start_victims: dict[str, str] = {}
        self.stop_victims: dict[str, str] = {}
        self.full = False
        self.unkillable: frozenset[str] = frozenset()
        self.once_unkillable: frozenset[str] = frozenset()
        self.unstartable: frozenset[str] = frozenset()
        self.guard = self.new_guard()

    def new_guard(self) -> Guard:
        """Start guards until one completes ``resume`` without being killed."""
        while True:
            try:
                self.guard = Guard(
                    self.world,
                    self.path,
                    WORKERS,
                    self.kill_point,
                    self.recovery_settings,
                    adapter=self.hooks,
                    checkpoint=self.hooks,
                )
                self.guard.manager.on_start = lambda w: self.crash_worker(self.start_victims.pop(w, None))
                self.guard.manager.on_stop = lambda w: self.crash_worker(self.stop_victims.pop(w, None))
                self.apply_faults()
                self.guard.failures.resume(NAMES)
                return self.guard
            except Killed:
                self.guard.state.close()

    def apply_faults(self) -> None:
        self.once_unkillable |= self.unkillable
        self.guard.state.full = self.full
        self.guard.manager.unkillable = set(self.unkillable)
        self.guard.manager.unstartable = set(self.unstartable)

    def crash_worker(self, victim: str | None) -> None:
        """Kill a worker during a recovery, and report the failure as the monitor would.

        As with a report from another thread, the call does not wait for the recovery.
        """
        if victim is not None and victim in self.world.living and victim not in self.world.unreachable:
            self.world.end(victim)
            failures = self.guard.failures
            call_with_timeout(lambda: failures.handle_failure([victim]), 10.0)

    def reachable(self, worker_ids: Sequence[str]) -> list[str]:
        """Return the workers that are running and reachable."""
        return [w for w in worker_ids if w in self.world.living and w not in self.world.unreachable]

    def play(self, kind: str, what: Any) -> None:
        try:
            self.perform(kind, what)
        except Killed:
            self.guard.state.close()
            self.new_guard()

    def perform(self, kind: str, what: Any) -> None:
        failures = self.guard.failures
        if kind == "die":
            died = self.reachable(what)
            for worker_id in died:
                self.world.end(worker_id)
            failures.handle_failure(died)
        elif kind == "die one by one":
            for worker_id in what:
                if self.reachable([worker_id]):
                    self.world.end(worker_id)
                    failures.handle_failure([worker_id])
        elif kind == "hang":
            failures.handle_failure(self.reachable(what))
        elif kind == "finish":
            self.finish(what)
        elif kind in ("disconnect", "reconnect"):
            self.reach(what, kind == "reconnect")
        elif kind in ("stop", "start", "restart"):
            getattr(failures, kind)(what)
        elif kind == "wait":
            self.guard.advance(what)
        elif kind.endswith("the guard"):
            self.end_guard(what)
        else:
            attribute = {
                "unkillable": "unkillable",
                "unstartable": "unstartable",
                "full disk": "full",
                "die while others start": "start_victims",
                "die while others stop": "stop_victims",
            }[kind]
            setattr(self, attribute, what)
            self.apply_faults()

    def end_guard(self, outlived_by: frozenset[str] | None) -> None:
        """Kill the guard during a shutdown, when only the workers in ``outlived_by`` are still running.

        If ``outlived_by`` is None, kill the guard without a shutdown.
        """
        if outlived_by is not None:
            self.guard.failures.close()
            for worker_id in set(self.reachable(NAMES)) - outlived_by:
                self.world.end(worker_id, WorkerState.STOPPED)
        raise Killed

    def finish(self, worker_id: str) -> None:
        is_to_run = WORKERS[worker_id].restart == "always" and self.reachable([worker_id])
        self.world.end(worker_id, WorkerState.FINISHED)
        if is_to_run:
            self.guard.failures.handle_end([worker_id])

    def reach(self, worker_id: str, again: bool) -> None:
        """Reconnect a worker's remote agent if ``again`` is true, and otherwise disconnect it."""
        if again and worker_id in self.world.unreachable:
            self.world.reconnect(worker_id)
            self.guard.failures.bring_back(worker_id)
        elif not again and self.reachable([worker_id]):
            self.world.unreachable[worker_id] = {}
            self.guard.failures.handle_failure(
                [worker_id], hung={worker_id: "no heartbeat from its launcher"}
            )

    def check_idle(self) -> None:
        """Check the invariants of an idle guard."""
        state = self.guard.state
        assert state.document.recovery is None
        assert self.world.duplicated_tasks == []
        for worker_id, process in self.world.living.items():
            assert sorted(process.tasks) == sorted(state.tasks_of(worker_id))
        if state.document.gave_up:
            assert set(self.world.living) <= self.once_unkillable | set(self.world.unreachable)

    def check_final_state(self) -> None:
        """Clear all faults, let time pass, and check that exactly the intended workers run."""
        self.perform("unkillable", frozenset())
        self.perform("unstartable", frozenset())
        self.perform("full disk", False)
        self.perform("die while others start", {})
        self.perform("die while others stop", {})
        self.kill_point.kill_at.clear()
        for worker_id in list(self.world.unreachable):
            self.perform("reconnect", worker_id)
        self.new_guard()
        self.guard.advance(100.0)
        self.check_idle()
        document = self.guard.state.document
        if document.gave_up:
            return
        for worker_id in NAMES:
            record = document.workers[worker_id]
            finished = self.world.ended.get(worker_id) is WorkerState.FINISHED
            runs = worker_id in self.world.living
            assert runs == (record.wanted is not False and not record.left_out and not finished)
        assert set(document.tasks) == {task for config in WORKERS.values() for task in config.tasks}
        for name, task in document.tasks.items():
            assert (task.worker_id is None) == (name in document.task_queue)


@contextmanager
def memory_directory() -> Iterator[Path]:
    """Yield a directory, in memory if possible. Disable fsync, which is not needed to survive a SIGKILL."""
    memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    with tempfile.TemporaryDirectory(dir=memory) as made, mock.patch.object(os, "fsync", lambda fd: None):
        yield Path(made)


@settings(max_examples=80)
@given(
    events=st.lists(EVENTS, max_size=12),
    recovery_settings=st.fixed_dictionaries(
        {"stop_all_on_failure": st.booleans(), "task_reassignment": st.booleans()}
    ),
    hooks=st.booleans(),
    kill_at=st.lists(st.integers(0, 200), max_size=4),
)
@example(
    events=[("unkillable", frozenset("b")), ("disconnect", "a"), ("reconnect", "a")],
    recovery_settings={"stop_all_on_failure": True, "task_reassignment": False},
    hooks=False,
    kill_at=[],
)
def test_workers_and_tasks_match_the_recorded_state_after_any_sequence_of_faults_and_commands(
    events: list[tuple[str, Any]], recovery_settings: dict[str, Any], hooks: bool, kill_at: list[int]
) -> None:
    """After each event, no recovery is left unfinished and no task is held by two workers.

    Once the faults are cleared, exactly the workers that should run are running, unless a recovery has failed
    permanently.
    """
    with memory_directory() as directory:
        simulation = Simulation(directory / "state.json", recovery_settings, hooks, kill_at)
        for kind, what in events:
            simulation.play(kind, what)
            simulation.check_idle()
        simulation.check_final_state()
