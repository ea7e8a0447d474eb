"""Recovery from a worker failure when the guard (ProcGuard's process supervisor) is itself killed midway.

The next guard, which starts with the same state file, must complete the recovery. Only that file and the
simulated worker processes survive the kill. A guard can be killed before or after each side effect, such as
writing the state file or stopping a worker. Each such moment is a kill point. Tasks are work items that are
assigned to workers.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from procguard.config.worker import WorkerConfig
from tests.guard.recovery.world import Guard, Killed, KillPoints, World, by_id, worker, workers_with_tasks


@pytest.fixture
def directory(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Yield a directory, in memory if possible. Disable fsync, which is not needed to survive a SIGKILL."""
    monkeypatch.setattr(os, "fsync", lambda fd: None)
    memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    with tempfile.TemporaryDirectory(dir=memory) as made:
        yield Path(made)


class Hooks:
    """A combined checkpoint and communication adapter that all guards share."""

    def __init__(self, kill_point: KillPoints) -> None:
        self.kill_point = kill_point
        self.calls: Counter[str] = Counter()

    def before_stop(self, worker_ids: Sequence[str]) -> None:
        self._called("before_stop")

    def after_restart(self, worker_ids: Sequence[str]) -> None:
        self._called("after_restart")

    def wait_ready(self, worker_ids: Sequence[str], timeout_s: float) -> bool:
        self.kill_point("before wait_ready")
        return True

    def _called(self, name: str) -> None:
        self.kill_point(f"before {name}")
        self.calls[name] += 1
        self.kill_point(f"after {name}")


class Case(NamedTuple):
    workers: dict[str, WorkerConfig]
    failed: tuple[str, ...]
    settings: dict[str, Any]
    stopped: str
    """The healthy workers that the recovery stops and restarts."""
    out: str = ""
    """The workers that are not restarted."""
    hooks: bool = False
    extra_tasks: int = 0


ABC = workers_with_tasks("abc")
CHAIN = by_id(
    worker("a", tasks=["ta"], depends_on=["b"]), worker("b", tasks=["tb"]), worker("c", tasks=["tc"])
)
REASSIGN = {"task_reassignment": True}
NO_STOP_ALL = {"stop_all_on_failure": False}
CASES = {
    "all stop": Case(ABC, ("a",), {}, "bc"),
    "all stop, with hooks": Case(ABC, ("b",), {}, "ac", hooks=True),
    "all stop, all but one failed": Case(ABC, ("a", "c"), {}, "b"),
    "all stop, in order": Case(CHAIN, ("b",), {}, "ac"),
    "only the failed worker stops": Case(ABC, ("a",), NO_STOP_ALL, ""),
    "all stop, tasks move": Case(ABC, ("a",), REASSIGN, "bc", out="a", extra_tasks=3),
    "all stop, tasks of two move, with hooks": Case(
        ABC, ("a", "b"), REASSIGN, "c", out="ab", hooks=True, extra_tasks=2
    ),
    "tasks move to running workers": Case(ABC, ("a",), REASSIGN | NO_STOP_ALL, "bc", out="a", extra_tasks=3),
    "one task moves to a running worker": Case(ABC, ("a",), REASSIGN | NO_STOP_ALL, "b", out="a"),
    "all workers failed, tasks may move": Case(ABC, ("a", "b", "c"), REASSIGN, ""),
}


class Scenario:
    """Successive guards that share one state file and one set of simulated workers."""

    def __init__(self, case: Case, path: Path, *kill_at: int) -> None:
        self.case = case
        self.path = path
        self.world = World()
        self.kill_point = KillPoints(*kill_at)
        self.hooks = Hooks(self.kill_point)
        begin = self.guard(kill_point=KillPoints())
        begin.failures.start(case.workers)
        for number in range(case.extra_tasks):
            begin.state.add_task(f"extra{number}", worker_id=case.failed[0])
        begin.failures.restart(case.failed[:1])
        begin.state.close()
        self.world.starts.clear()
        self.world.stops.clear()

    def guard(self, kill_point: KillPoints | None = None) -> Guard:
        hooks = {"adapter": self.hooks, "checkpoint": self.hooks} if self.case.hooks else {}
        return Guard(
            self.world,
            self.path,
            self.case.workers,
            kill_point or self.kill_point,
            self.case.settings,
            **hooks,
        )

    def fail(self) -> None:
        for worker_id in self.case.failed:
            self.world.end(worker_id)
        self.guard().failures.handle_failure(self.case.failed)

    def resume(self) -> Guard:
        guard = self.guard()
        guard.failures.resume()
        return guard

    def check_final_state(self, *, guard_count: int) -> None:
        """Check the invariants after a recovery that took ``guard_count`` guards."""
        guard = self.guard(kill_point=KillPoints())
        document = guard.state.document
        assert document.recovery is None
        assert self.world.duplicated_tasks == []
        case, world = self.case, self.world
        assert {worker_id for worker_id, record in document.workers.items() if record.left_out} == set(
            case.out
        )
        assert set(world.living) == set(case.workers) - set(case.out)
        owners = {name: task.worker_id for name, task in document.tasks.items()}
        assert {name: [owner] for name, owner in owners.items()} == world.holders()
        started = set(case.stopped) | set(case.failed) - set(case.out)
        assert +world.starts == dict.fromkeys(started, 1)
        assert +world.stops == dict.fromkeys(case.stopped, 1)
        if self.case.hooks:
            assert all(
                1 <= self.hooks.calls[name] <= guard_count for name in ("before_stop", "after_restart")
            )


def count_kill_points(case: Case, path: Path) -> int:
    """Return the number of kill points in this case's recovery."""
    scenario = Scenario(case, path)
    scenario.fail()
    scenario.check_final_state(guard_count=1)
    return len(scenario.kill_point.places)


@pytest.mark.parametrize("case_name", CASES)
def test_recovery_is_completed_after_the_guard_is_killed_at_any_point(
    case_name: str, directory: Path
) -> None:
    """After a kill at any kill point, the next guard must not stop or start any worker a second time."""
    case = CASES[case_name]
    count = count_kill_points(case, directory / "whole.json")
    assert count >= 8
    for at in range(count):
        scenario = Scenario(case, directory / f"{at}.json", at)
        with pytest.raises(Killed):
            scenario.fail()
        scenario.resume()
        scenario.check_final_state(guard_count=2)


@pytest.mark.parametrize(
    "case_name",
    ["all stop", "only the failed worker stops", "all stop, tasks move", "tasks move to running workers"],
)
def test_no_task_is_lost_or_duplicated_if_the_guard_is_killed_while_the_disk_is_full(
    case_name: str, directory: Path
) -> None:
    """The recovery cannot save its progress. The next guard must still run each saved task exactly once."""
    case = CASES[case_name]
    count = count_kill_points(case, directory / "whole.json")
    for at in range(count):
        scenario = Scenario(case, directory / f"{at}.json", at)
        guard = scenario.guard()
        guard.state.full = True
        for worker_id in case.failed:
            scenario.world.end(worker_id)
        # Without its state file writes, the recovery has fewer kill points and may complete without being
        # killed.
        with contextlib.suppress(Killed):
            guard.failures.handle_failure(case.failed)
        scenario.resume()
        assert scenario.world.duplicated_tasks == []
        assert sorted(scenario.world.holders()) == sorted(scenario.resume().state.document.tasks)


def test_recovery_is_completed_even_if_several_guards_in_a_row_are_killed(directory: Path) -> None:
    case = CASES["all stop, tasks of two move, with hooks"]
    for first in range(0, 40, 3):
        scenario = Scenario(case, directory / f"{first}.json", *range(first, 300, first % 7 + 4))
        with contextlib.suppress(Killed):
            scenario.fail()
        guard_count = 1
        while True:
            guard_count += 1
            try:
                scenario.resume()
                break
            except Killed:
                assert guard_count < 100
        scenario.check_final_state(guard_count=guard_count)
