"""How the guard (ProcGuard's process supervisor) honors ``depends_on`` when it stops and starts workers.

A worker's dependents are the workers that list it in their ``depends_on`` setting. No real processes run.
"""

from __future__ import annotations

import threading

import pytest

from procguard.guard.recovery.plan import max_stop_duration, stop_order
from procguard.process.exits import WorkerState
from tests.guard.recovery.world import Guard, World, by_id, worker

TIMEOUT_S = 30
CONFIGS = by_id(
    worker("database", restart="never"),
    worker("server", depends_on=["database"]),
    worker("client", depends_on=["server"]),
    worker("other"),
)


def make_guard(settings, **hooks):
    return Guard(World(), None, CONFIGS, lambda place: None, settings, **hooks)


def test_stop_order_includes_indirect_dependencies_and_ignores_dependency_cycles():
    """If "a" depends on "b" and "b" on "c", then "a" must stop before "c", even if "b" keeps running."""
    depends_on = {"a": ["b"], "b": ["c"], "x": ["y"], "y": ["x"]}
    assert stop_order("acxy", depends_on) == {"a": set(), "c": {"a"}, "x": set(), "y": set()}


def test_worst_case_stop_time_is_the_sum_of_the_stop_timeouts_along_the_slowest_dependency_chain():
    depends_on = {"a": ["b"], "b": ["c"], "d": ["c"]}
    assert max_stop_duration({"c": 1, "b": 2, "a": 4, "d": 5, "e": 6}, depends_on) == 7
    assert max_stop_duration({}, depends_on) == 0


@pytest.mark.parametrize("trigger", ["shutdown", "stop", "restart"])
def test_dependents_stop_before_their_dependencies_while_unrelated_workers_stop_in_parallel(trigger):
    """Worker "client" depends on "server", which depends on "database". Worker "other" is unrelated."""
    guard = make_guard({})
    guard.failures.resume(CONFIGS)
    signaled = {name: threading.Event() for name in CONFIGS}
    living_at_signal, overlapped = {}, []

    def on_stop(name):
        living_at_signal[name] = set(guard.world.living)
        signaled[name].set()
        # Make "client" wait until "other" gets its stop signal, and "other" until "database" does. Both waits
        # succeed only if the stops run in parallel.
        if name in ("client", "other"):
            overlapped.append(signaled["other" if name == "client" else "database"].wait(TIMEOUT_S))

    guard.manager.on_stop = on_stop
    if trigger == "shutdown":
        guard.failures.close()
        guard.failures.stop_local_workers()
    else:
        getattr(guard.failures, trigger)(CONFIGS)
    assert overlapped == [True, True]
    assert "client" not in living_at_signal["server"]
    assert "server" not in living_at_signal["database"]
    assert guard.world.stops == dict.fromkeys(CONFIGS, 1)


@pytest.mark.parametrize(
    "settings",
    [{"stop_all_on_failure": True}, {"stop_all_on_failure": False}, {"enable_auto_recovery": False}],
    ids=str,
)
def test_dependents_are_not_started_if_a_dependency_crashes_at_startup(settings):
    guard = make_guard(settings)
    outcomes = []
    guard.failures.subscribe(outcomes.append)

    def crash(name):
        if name == "database":
            guard.world.end(name)
            guard.failures.report_failure([name])

    guard.manager.on_start = crash
    guard.failures.resume(CONFIGS)
    assert set(guard.world.starts) == {"database", "other"}
    reported = {name: why for outcome in outcomes for name, why in outcome.left_out}
    assert reported["server"].endswith("database") and reported["client"].endswith("server")
    assert not any("server" in outcome.restarted for outcome in outcomes)

    guard.world.end("other", WorkerState.FINISHED)
    assert guard.failures.completion().failed == ("database", "server", "client")

    guard.manager.on_start = lambda name: None
    assert guard.failures.start(CONFIGS) == dict.fromkeys(CONFIGS, True)
    assert set(guard.world.living) == set(CONFIGS)


def test_start_returns_false_for_a_worker_whose_dependency_crashed_at_startup():
    guard = make_guard({"enable_auto_recovery": False})
    guard.manager.on_start = guard.world.end
    assert guard.failures.start(["database", "server"])["server"] is False


def test_dependents_do_not_start_if_a_dependency_cannot_be_started():
    guard = make_guard({"stop_all_on_failure": False})
    guard.manager.unstartable.add("database")
    assert guard.failures.start(CONFIGS) == {name: name == "other" for name in CONFIGS}
    assert set(guard.world.living) == {"other"}


@pytest.mark.parametrize("stop_all", [True, False])
def test_dependents_run_and_restart_with_a_warning_after_their_dependency_fails_permanently(stop_all, caplog):
    guard = make_guard({"stop_all_on_failure": stop_all})
    guard.failures.resume(CONFIGS)
    for name in ("database", "server"):
        guard.world.end(name)
        guard.failures.handle_failure([name])
        assert set(guard.world.living) == {"server", "client", "other"}
        assert any("database (depends_on)" in message for message in caplog.messages)
        caplog.clear()
