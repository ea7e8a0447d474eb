"""A guard that is killed after it has acknowledged a remote worker's event loses nothing.

A kill is modeled by a copy of the guard's files, from which the next guard starts.
"""

from __future__ import annotations

import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from procguard import ProcGuard
from procguard.guard.remote.messages import EventKind, ExitReport
from procguard.process.exits import ExitKind, WorkerState
from tests.guard.remote.test_guard_with_launchers import CONFIG, FakeLauncher
from tests.harness.waiting import until

WITHOUT_LOCAL_WORKERS = CONFIG.replace("{worker_id: here, command: sleep 1000}", "").replace("TIMEOUT", "60")


def recovers(guard, agent):
    agent.die()
    until(lambda: guard.failure_handler.history)


def is_restarted_by_an_operator(guard, agent):
    assert guard.failure_handler.restart([agent.worker_id])


def is_stopped_by_an_operator(guard, agent):
    assert guard.failure_handler.stop([agent.worker_id])


def finishes(guard, agent):
    agent.pid = None
    agent.state = WorkerState.FINISHED
    agent.add_event(EventKind.ENDED, exit=ExitReport(kind=ExitKind.CLEAN, code=0))
    agent.beat()


def is_unkillable(guard, agent):
    agent.add_event(EventKind.UNKILLABLE, pid=agent.pid)
    agent.beat()


def crashes(guard, agent):
    agent.die()


def hangs(guard, agent):
    agent.add_event(EventKind.FAILED, pid=agent.pid, text="no output", hung=True)
    agent.beat()


@pytest.fixture
def kill_after(tmp_path):
    """Return a function that runs an event, replaces the guard, and returns it and the reconnected agents."""
    with ExitStack() as stack:

        def run(event, *, is_handled, **settings):
            (first := tmp_path / "first").mkdir()
            (first / "guard.yaml").write_text(WITHOUT_LOCAL_WORKERS)
            with closing(ProcGuard(first / "guard.yaml")) as guard:
                assert guard.start_workers()
                launchers = guard.remote_workers.launchers
                agents = [FakeLauncher(launchers, name) for name in ("healthy", "affected")]
                for agent in agents:
                    # An agent registers before its worker has started.
                    agent.pid = None
                    agent.state = WorkerState.STOPPED
                    agent.register(restart_delay=0, **settings)
                    agent.pid = agent.pids
                    agent.state = WorkerState.RUNNING
                    agent.add_event(EventKind.STARTED, pid=agent.pid)
                    agent.beat()
                if not is_handled:
                    launchers._on_effect = lambda effect: None
                event(guard, agents[1])
                ignored = shutil.ignore_patterns("*.sock", ".*", "*.tmp")
                shutil.copytree(first, tmp_path / "second", ignore=ignored)
            guard = stack.enter_context(closing(ProcGuard(tmp_path / "second/guard.yaml")))
            guard.initialize_components()
            started = stack.enter_context(ThreadPoolExecutor()).submit(guard.start_workers)
            launchers = guard.remote_workers.launchers
            # The guard acts on its files before any agent has reconnected.
            until(lambda: started.done() or any(map(has_commands, launchers.sessions().values())))
            for agent in agents:
                agent.done.clear()
                agent.launchers = launchers
                agent.register(restart_delay=0, **settings)
                launchers.on_command(lambda worker_id, agent=agent: agent.beat())
                agent.beat()
            assert started.result()
            return guard, *agents

        yield run


def has_commands(session):
    return session.commands_after(0)


@pytest.mark.parametrize(
    "event", [recovers, is_restarted_by_an_operator, is_stopped_by_an_operator, finishes, is_unkillable]
)
def test_the_next_guard_restarts_no_worker_after_an_event_that_was_handled(kill_after, event):
    guard, *agents = kill_after(event, is_handled=True)
    guard.failure_handler.bring_back("healthy", "affected")
    assert [agent.verbs for agent in agents] == [[], []]
    assert not guard.failure_handler.history


@pytest.mark.parametrize("event", [crashes, hangs])
def test_the_next_guard_recovers_once_from_a_failure_that_was_only_acknowledged(kill_after, event):
    guard, healthy, affected = kill_after(event, is_handled=False)
    until(lambda: guard.failure_handler.history)
    assert affected.pid == 1001 and healthy.verbs == ["stop", "start"]
    assert [outcome.failed for outcome in guard.failure_handler.history] == [("affected",)]


def test_the_next_guard_restarts_a_finished_worker_that_always_restarts(kill_after):
    _, healthy, affected = kill_after(finishes, is_handled=False, restart="always")
    until(lambda: affected.pid == 1001)
    assert healthy.verbs == []
