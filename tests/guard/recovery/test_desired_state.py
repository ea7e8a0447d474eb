"""How the guard (ProcGuard's process supervisor) stops and starts workers when it reloads its configuration.

The workers and the clock are simulated.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from procguard.process.exits import StopReason
from tests.guard.recovery.world import Guard, Killed, KillPoints, World, by_id, worker

CHAIN = by_id(
    worker("a"), worker("b", depends_on=["a"]), worker("c", depends_on=["b"]), worker("gone"), worker("other")
)


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
def guard(world: World, tmp_path: Path) -> Iterator[Guard]:
    guard = Guard(world, tmp_path / "state.json", CHAIN, lambda place: None, {})
    guard.failures.resume(CHAIN)
    guard.manager.asked.clear()
    yield guard
    guard.state.close()


def test_reload_stops_dependents_before_their_dependencies_and_starts_them_afterward(
    world: World, guard: Guard
) -> None:
    other = world.living["other"]
    with guard.failures.between_recoveries() as desired:
        assert not desired.stop_for_reload(["b"], ["a", "c"])
        desired.start(["a", "c"])
    assert guard.manager.asked == ["stop c", "stop b", "stop a", "start a", "start c"]
    assert guard.manager.reasons["a"].reason is StopReason.RELOAD
    assert world.living["other"] == other


def test_reload_restarts_a_permanently_failed_worker_whose_config_changed_and_clears_its_failure(
    world: World, guard: Guard
) -> None:
    guard.state.update_worker("a", wanted=False, left_out="gave up", exhausted=True)
    guard.state.update_worker_state("a", note=5)
    with guard.failures.between_recoveries() as desired:
        desired.stop_for_reload([], ["a"])
        desired.start(["a"])
    state = guard.state.get_worker_state("a")
    assert (state["wanted"], state["left_out"], state["exhausted"], state["note"]) == (True, "", False, 5)
    assert "a" in world.living


def test_stopping_workers_for_a_reload_returns_the_ids_of_those_that_could_not_be_killed(
    guard: Guard,
) -> None:
    guard.manager.unkillable = {"b"}
    with guard.failures.between_recoveries() as desired:
        assert desired.stop_for_reload(["b"], ["a"]) == {"b"}


@pytest.mark.parametrize("kill_point", range(20))
def test_guard_that_is_killed_during_a_reload_runs_all_configured_workers_after_it_restarts(
    world: World, tmp_path: Path, kill_point: int
) -> None:
    """The restarted guard must not restart the unchanged workers, or treat the stopped ones as failed.

    ``kill_point`` selects the operation of the reload at which the guard is killed.
    """
    path = tmp_path / "state.json"
    first = Guard(world, path, CHAIN, lambda place: None, {})
    first.failures.resume(CHAIN)
    first.state.close()
    other = world.living["other"]
    kill_points = KillPoints(kill_point)
    guard = Guard(world, path, CHAIN, kill_points, {})
    try:
        with guard.failures.between_recoveries() as desired:
            desired.stop_for_reload(["gone"], ["a", "c"])
            desired.start(["a", "c"])
    except Killed:
        pass
    guard.state.close()
    after = {name: config for name, config in CHAIN.items() if name != "gone"}
    last = Guard(world, path, after, lambda place: None, {})
    last.failures.resume(after)
    last.state.close()
    assert world.living.keys() >= after.keys()
    assert world.living["other"] == other, "workers stopped for a reload do not trigger a recovery"
    assert last.state.document.chains_count == 0
