"""Anything that workers, operators, disks and the guard's own death can do to a recovery, in any order.

Workers fail alone and together, hang, refuse to die, refuse to start, and fail while a chain is about
others. Operators stop, start and restart them. The disk is full for a while. Hooks raise. The guard is
killed at random places, also while it ends in good order, and the next one goes on. Whatever they do, the
promises below hold whenever the guard is at rest.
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
    """Adapters that raise, and say that nobody is ready, now and then."""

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
    """The events, one after the other, with guards as they are needed."""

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
        """A guard, killed as often as the scissors say before one of them is at rest."""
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
        """A worker dies in the middle of a chain, and the monitor tells of it."""
        if victim is not None and victim in self.world.living and victim not in self.world.away:
            self.world.end(victim)
            failures = self.guard.failures
            call_with_timeout(
                lambda: failures.handle_failure([victim]), 10.0
            )  # as from another thread: does not wait

    def in_touch(self, worker_ids: Sequence[str]) -> list[str]:
        """Those that live, and whose end would be told."""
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
        """It is killed; None: at once, else when it has stopped all but these."""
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
        """The launcher of a worker on another machine is silent from now on, or in touch again."""
        if again and worker_id in self.world.away:
            self.world.come_back(worker_id)
            self.guard.failures.bring_back(worker_id)
        elif not again and self.in_touch([worker_id]):
            self.world.away[worker_id] = {}
            self.guard.failures.handle_failure(
                [worker_id], hung={worker_id: "no heartbeat from its launcher"}
            )

    def check_at_rest(self) -> None:
        """Nothing is under way."""
        state = self.guard.state
        assert state.document.recovery is None
        assert self.world.doubles == []
        for worker_id, process in self.world.living.items():
            assert sorted(process.tasks) == sorted(state.tasks_of(worker_id))
        if state.document.gave_up:
            assert set(self.world.living) <= self.once_unkillable | set(self.world.away)

    def check_at_last(self) -> None:
        """All obstacles are gone, and some time has passed: who is to run does."""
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
    """In memory, and without fsync: a killed guard needs no disk."""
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
def test_whatever_happens(
    events: list[tuple[str, Any]], recovery: dict[str, Any], hooks: bool, cuts: list[int]
) -> None:
    with memory_folder() as folder:
        drama = Drama(folder / "state.json", recovery, hooks, cuts)
        for kind, what in events:
            drama.play(kind, what)
            drama.check_at_rest()
        drama.check_at_last()
