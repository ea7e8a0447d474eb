"""Recovery invariants under random sequences of worker, operator, disk and guard events.

Workers fail alone or together, hang, cannot be killed or started, and fail during other recoveries. Operators
stop, start and restart them. The disk fills up temporarily, and hooks raise. The guard is killed at random
points, including during a graceful shutdown, and the next guard resumes. The invariants must hold whenever
the guard is idle.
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
from tests.guard.recovery.world import Guard, Killed, Scissors, World, by_id, worker

NAMES = "abcd"
WORKERS = by_id(
    worker("a", tasks=["a1", "a2"], depends_on=["b"], max_restarts=2),
    worker("b", tasks=["b1"], max_restarts=3, restart_window=60.0),
    worker("c", tasks=["c1", "c2"], restart_delay=0.0, restart="always"),
    worker("d", tasks=["d1"], restart="never"),
)

one = st.sampled_from(NAMES)
some = st.lists(one, min_size=1, max_size=3, unique=True)
EVENTS = st.one_of(
    st.tuples(st.just("die"), some),
    st.tuples(st.just("die apart"), some),
    st.tuples(st.just("hang"), some),
    st.tuples(st.just("finish"), one),
    st.tuples(st.just("fall silent"), one),
    st.tuples(st.just("come back"), one),
    st.tuples(st.just("stop"), some),
    st.tuples(st.just("start"), some),
    st.tuples(st.just("restart"), some),
    st.tuples(st.just("unkillable"), st.frozensets(one, max_size=1)),
    st.tuples(st.just("unstartable"), st.frozensets(one, max_size=1)),
    st.tuples(st.just("full disk"), st.booleans()),
    st.tuples(st.just("die while others start"), st.dictionaries(one, one, max_size=2)),
    st.tuples(st.just("die while others stop"), st.dictionaries(one, one, max_size=2)),
    st.tuples(st.just("wait"), st.floats(0.0, 100.0)),
    st.tuples(st.just("kill the guard"), st.none()),
    st.tuples(st.just("end the guard"), st.frozensets(one, max_size=2)),
)


class RudeHooks:
    """Adapters that periodically raise or report that the workers are not ready."""

    def __init__(self) -> None:
        self.count = 0
        self.patience = 0

    def before_stop(self, worker_ids: Sequence[str]) -> None:
        self._perhaps()

    def after_restart(self, worker_ids: Sequence[str]) -> None:
        self._perhaps()

    def wait_ready(self, worker_ids: Sequence[str], timeout_s: float) -> bool:
        self._perhaps()
        return self.count % 2 == 0

    def _perhaps(self) -> None:
        self.count += 1
        if self.count % 5 == 0:
            raise RuntimeError("somebody else's bug")


class Drama:
    """Applies events in order and replaces the guard whenever it is killed."""

    def __init__(self, path: Path, recovery: dict[str, Any], hooks: bool, cuts: Sequence[int]) -> None:
        self.path = path
        self.recovery = recovery
        self.hooks = RudeHooks() if hooks else None
        self.world = World()
        self.cut = Scissors(*cuts)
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
                    self.cut,
                    self.recovery,
                    adapter=self.hooks,
                    checkpoint=self.hooks,
                )
                self.guard.manager.on_start = lambda w: self.strike(self.start_victims.pop(w, None))
                self.guard.manager.on_stop = lambda w: self.strike(self.stop_victims.pop(w, None))
                self.obey()
                self.guard.failures.resume(NAMES)
                return self.guard
            except Killed:
                self.guard.state.close()

    def obey(self) -> None:
        self.once_unkillable |= self.unkillable
        self.guard.state.full = self.full
        self.guard.manager.unkillable = set(self.unkillable)
        self.guard.manager.unstartable = set(self.unstartable)

    def strike(self, victim: str | None) -> None:
        """Kill a worker during a recovery, and report the failure as the monitor would."""
        if victim is not None and victim in self.world.living and victim not in self.world.away:
            self.world.end(victim)
            failures = self.guard.failures
            call_with_timeout(
                lambda: failures.handle_failure([victim]), 10.0
            )  # Does not wait, like a call from another thread.

    def in_touch(self, worker_ids: Sequence[str]) -> list[str]:
        """Return the workers that are running and reachable."""
        return [w for w in worker_ids if w in self.world.living and w not in self.world.away]

    def play(self, kind: str, what: Any) -> None:
        try:
            self.perform(kind, what)
        except Killed:
            self.guard.state.close()
            self.new_guard()

    def perform(self, kind: str, what: Any) -> None:
        failures = self.guard.failures
        if kind == "die":
            died = self.in_touch(what)
            for worker_id in died:
                self.world.end(worker_id)
            failures.handle_failure(died)
        elif kind == "die apart":
            for worker_id in what:
                if self.in_touch([worker_id]):
                    self.world.end(worker_id)
                    failures.handle_failure([worker_id])
        elif kind == "hang":
            failures.handle_failure(self.in_touch(what))
        elif kind == "finish":
            self.finish(what)
        elif kind in ("fall silent", "come back"):
            self.reach(what, kind == "come back")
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
            self.obey()

    def end_guard(self, outlived_by: frozenset[str] | None) -> None:
        """Kill the guard after its shutdown has stopped all but ``outlived_by``, or immediately if None."""
        if outlived_by is not None:
            self.guard.failures.close()
            for worker_id in set(self.in_touch(NAMES)) - outlived_by:
                self.world.end(worker_id, WorkerState.STOPPED)
        raise Killed

    def finish(self, worker_id: str) -> None:
        is_to_run = WORKERS[worker_id].restart == "always" and self.in_touch([worker_id])
        self.world.end(worker_id, WorkerState.FINISHED)
        if is_to_run:
            self.guard.failures.handle_end([worker_id])

    def reach(self, worker_id: str, again: bool) -> None:
        """Reconnect a worker's remote agent if ``again`` is true, and otherwise disconnect it."""
        if again and worker_id in self.world.away:
            self.world.come_back(worker_id)
            self.guard.failures.bring_back(worker_id)
        elif not again and self.in_touch([worker_id]):
            self.world.away[worker_id] = {}
            self.guard.failures.handle_failure(
                [worker_id], hung={worker_id: "no heartbeat from its launcher"}
            )

    def check_at_rest(self) -> None:
        """Check the invariants of an idle guard."""
        state = self.guard.state
        assert state.document.recovery is None
        assert self.world.doubles == []
        for worker_id, process in self.world.living.items():
            assert sorted(process.tasks) == sorted(state.tasks_of(worker_id))
        if state.document.gave_up:
            assert set(self.world.living) <= self.once_unkillable | set(self.world.away)

    def check_at_last(self) -> None:
        """Clear all faults, let time pass, and check that exactly the intended workers run."""
        self.perform("unkillable", frozenset())
        self.perform("unstartable", frozenset())
        self.perform("full disk", False)
        self.perform("die while others start", {})
        self.perform("die while others stop", {})
        self.cut.cuts.clear()
        for worker_id in list(self.world.away):
            self.perform("come back", worker_id)
        self.new_guard()
        self.guard.advance(100.0)
        self.check_at_rest()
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
def memory_folder() -> Iterator[Path]:
    """Yield a directory, in memory if possible, and disable fsync: writes survive a SIGKILL without it."""
    memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    with tempfile.TemporaryDirectory(dir=memory) as made, mock.patch.object(os, "fsync", lambda fd: None):
        yield Path(made)


@settings(max_examples=250)
@given(
    events=st.lists(EVENTS, max_size=12),
    recovery=st.fixed_dictionaries(
        {"stop_all_on_failure": st.booleans(), "task_reassignment": st.booleans()}
    ),
    hooks=st.booleans(),
    cuts=st.lists(st.integers(0, 200), max_size=4),
)
@example(
    events=[("unkillable", frozenset("b")), ("fall silent", "a"), ("come back", "a")],
    recovery={"stop_all_on_failure": True, "task_reassignment": False},
    hooks=False,
    cuts=[],
)
def test_invariants_hold_for_any_event_sequence(
    events: list[tuple[str, Any]], recovery: dict[str, Any], hooks: bool, cuts: list[int]
) -> None:
    with memory_folder() as folder:
        drama = Drama(folder / "state.json", recovery, hooks, cuts)
        for kind, what in events:
            drama.play(kind, what)
            drama.check_at_rest()
        drama.check_at_last()
