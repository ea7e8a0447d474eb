"""A real guard (ProcGuard's process supervisor) that supervises workers on other machines.

Each remote worker is run by an agent, which sends heartbeats to the guard and executes its commands. The
agents are fakes that record these commands. By default, the guard restarts all workers when one fails.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import pytest

from procguard import ProcGuard
from procguard.errors import Conflict, NotRegistered, UsageError
from procguard.guard.control.client import ControlClient
from procguard.guard.remote.launchers import Launchers
from procguard.guard.remote.messages import (
    CommandResult,
    CommandVerb,
    EventKind,
    ExitReport,
    Heartbeat,
    Registration,
    RemoteCommand,
    RemoteEvent,
    WorkerReport,
)
from procguard.process.exits import ExitKind, StopReason, WorkerState
from procguard.process.health.events import HealthStatus
from tests.harness.waiting import until

CONFIG = """
workers: [{worker_id: here, command: sleep 1000}]
monitoring: {interval: 0.1, heartbeat_timeout: TIMEOUT, zombie_detection: false}
recovery: {stop_all_on_failure: true}
state: {state_file: state.json}
logging: {file: guard.log}
web: {enabled: true, port: 0}
"""


class FakeLauncher:
    """A remote agent that runs commands immediately on a simulated process."""

    def __init__(self, launchers: Launchers, worker_id: str = "remote", name: str = "a") -> None:
        self.launchers = launchers
        self.worker_id = worker_id
        self.launcher_id = name * 32
        self.pid: int | None = 1000
        self.pids = 1000
        self.state = WorkerState.RUNNING
        self.events: list[RemoteEvent] = []
        self.acknowledged = 0
        self.received = 0
        self.done: list[RemoteCommand] = []
        self.silent = False
        self.lock = threading.RLock()
        launchers.on_command(lambda worker_id: self.beat() if worker_id == self.worker_id else None)

    def register(self, **settings: Any) -> None:
        registered = self.launchers.register(
            Registration(
                worker_id=self.worker_id,
                launcher_id=self.launcher_id,
                host="node7",
                pid=70,
                command=("train",),
                settings=settings,
                worker=self.report(),
                next_event=self.acknowledged + 1,
            )
        )
        self.epoch, self.received = registered.epoch, 0
        self.beat()

    def report(self) -> WorkerReport:
        health = HealthStatus.HEALTHY if self.pid else HealthStatus.STOPPED
        return WorkerReport(state=self.state, health=health, pid=self.pid)

    def beat(self, *results: CommandResult) -> None:
        """Send a heartbeat, unless ``silent`` is set, and run the commands in the response."""
        with self.lock:
            if not self.silent:
                self._beat(*results)

    def _beat(self, *results: CommandResult) -> None:
        answer = self.launchers.heartbeat(
            self.worker_id,
            Heartbeat(
                launcher_id=self.launcher_id,
                epoch=self.epoch,
                received=self.received,
                worker=self.report(),
                events=tuple(self.events[-10:]),
                results=results,
            ),
        )
        self.acknowledged = answer.event_seq
        for command in answer.commands:
            self.received = command.number
            self.beat(self.execute(command))

    def execute(self, command: RemoteCommand) -> CommandResult:
        self.done.append(command)
        if command.verb is CommandVerb.START and self.pid is None:
            self.pids += 1
            self.pid, self.state = self.pids, WorkerState.RUNNING
            self.add_event(EventKind.STARTED, pid=self.pid)
        elif command.verb is CommandVerb.STOP and self.pid is not None:
            self.pid, self.state = None, WorkerState.STOPPED
            self.add_event(EventKind.ENDED, exit=ExitReport(kind=ExitKind.OPERATOR, text="stopped"))
        return CommandResult(number=command.number, ok=True)

    def die(self) -> None:
        self.pid, self.state = None, WorkerState.FAILED
        exit_ = ExitReport(kind=ExitKind.ERROR, code=3, text="exit code 3")
        self.add_event(EventKind.ENDED, exit=exit_)
        self.add_event(EventKind.FAILED, text="exit code 3", report={"stderr": "out of memory"})
        self.beat()

    def add_event(self, kind: EventKind, **fields: Any) -> None:
        self.events.append(RemoteEvent(seq=len(self.events) + 1, kind=kind, at=1.0, **fields))

    @property
    def verbs(self) -> list[str]:
        return [command.verb.value for command in self.done]


GuardFactory = Callable[..., ProcGuard]


@pytest.fixture
def new_guard(tmp_path: Path) -> Iterator[GuardFactory]:
    guards = []

    def new(timeout_s: float = 60.0, config: str = CONFIG) -> ProcGuard:
        (tmp_path / "guard.yaml").write_text(config.replace("TIMEOUT", str(timeout_s)))
        guard = ProcGuard(tmp_path / "guard.yaml")
        guards.append(guard)
        assert guard.start_workers()
        return guard

    yield new
    for guard in guards:
        guard.close()


def pid_of(guard: ProcGuard, worker_id: str) -> int | None:
    return guard.process_manager.get_worker_status(worker_id).pid


def test_crash_of_a_remote_worker_restarts_both_the_remote_and_the_local_worker(
    new_guard: GuardFactory, tmp_path: Path
) -> None:
    guard = new_guard()
    agent = FakeLauncher(guard.remote_workers.launchers)
    agent.register()
    before = pid_of(guard, "here")
    agent.die()
    until(lambda: agent.verbs in (["stop", "start"], ["start"]))
    until(lambda: pid_of(guard, "here") not in (None, before))
    with ControlClient(tmp_path / "state.json.sock") as client:
        here, there = client.ask("status")["workers"]
        assert (here["worker_id"], here["host"]) == ("here", "")
        assert (there["worker_id"], there["host"], there["pid"]) == ("remote", "node7", 1001)
        until(lambda: client.ask("status")["guard"]["state"] == "running")
    until(lambda: (guard.process_monitor.reports.newest("remote") or {}).get("stderr") == "out of memory")


def test_a_local_workers_crash_restarts_the_remote_worker(new_guard: GuardFactory) -> None:
    guard = new_guard()
    agent = FakeLauncher(guard.remote_workers.launchers)
    agent.register()
    guard.process_manager.kill_worker("here", "SIGKILL")
    until(lambda: agent.verbs == ["stop", "start"])
    assert agent.done[-1].environment["PROCGUARD_TASKS"] == "[]"


def test_stop_start_restart_and_kill_commands_are_forwarded_to_the_agent_of_a_remote_worker(
    new_guard: GuardFactory, tmp_path: Path
) -> None:
    guard = new_guard()
    agent = FakeLauncher(guard.remote_workers.launchers)
    agent.register()
    with ControlClient(tmp_path / "state.json.sock") as client:
        assert client.ask("stop", ids=["remote"]) == {"remote": True}
        assert client.ask("start", ids=["remote"]) == {"remote": True}
        assert client.ask("restart", ids=["remote"]) == {"remote": True}
        assert client.ask("kill", ids=["remote"], signal="USR1") == {"remote": True}
    assert agent.verbs == ["stop", "start", "stop", "start", "signal"]


def test_a_reconnect_during_an_operators_stop_does_not_send_a_second_stop(new_guard: GuardFactory) -> None:
    guard = new_guard()
    launchers = guard.remote_workers.launchers
    agent = FakeLauncher(launchers)
    agent.register()
    agent.silent = True
    with ThreadPoolExecutor() as pool:
        pool.submit(guard.failure_handler.stop, ["remote"])
        until(lambda: launchers.answer("remote", 0).commands)
        reconnect = pool.submit(guard.failure_handler.bring_back, "remote")
        wait([reconnect], timeout=0.1)  # lets it reach the worker, which is still running
        agent.silent = False
        agent.beat()
    reconnect.result()
    assert agent.verbs == ["stop"]


def test_recovery_completes_without_an_unreachable_agent_which_gets_its_commands_on_reconnect(
    new_guard: GuardFactory,
) -> None:
    guard = new_guard(timeout_s=0.5)
    agent = FakeLauncher(guard.remote_workers.launchers)
    agent.register()
    before = pid_of(guard, "here")
    agent.silent = True
    until(lambda: pid_of(guard, "here") not in (None, before))
    until(lambda: not guard.failure_handler.in_progress)
    assert guard.remote_workers.statuses()["remote"].state is WorkerState.UNREACHABLE
    agent.silent = False
    until(lambda: agent.beat() or agent.pid == 1001)
    assert agent.verbs[:2] == ["stop", "start"]


def test_guard_restarts_no_worker_if_all_agents_become_unreachable_together_and_then_reconnect(
    new_guard: GuardFactory,
) -> None:
    """Afterward, the only command that any agent has received is a stop that the test itself requests."""
    guard = new_guard(timeout_s=0.5, config=CONFIG.replace("{worker_id: here, command: sleep 1000}", ""))
    pair = [FakeLauncher(guard.remote_workers.launchers, worker_id) for worker_id in ("remote", "other")]
    for one in pair:
        one.register()
    for one in pair:
        one.silent = True
    until(lambda: all(s.state is WorkerState.UNREACHABLE for s in guard.remote_workers.statuses().values()))
    for one in pair:
        one.silent = False
        one.beat()
    assert guard.failure_handler.stop(["remote"]) == {"remote": True}
    # Duplicates are ignored, because the guard may send the stop twice while the agent reconnects.
    assert [{*one.verbs} for one in pair] == [{"stop"}, set()]


def test_guard_keeps_running_and_can_start_remote_workers_after_a_recovery_has_failed(
    new_guard: GuardFactory, tmp_path: Path
) -> None:
    guard = new_guard()
    agent, other = (
        FakeLauncher(guard.remote_workers.launchers, worker_id) for worker_id in ("remote", "other")
    )
    agent.register(max_restarts=0)
    other.register()
    agent.die()
    until(lambda: guard.failure_handler.history)
    assert other.done[-1].reason is StopReason.GAVE_UP, "otherwise, its launcher would restart it later"
    assert not guard._stop_requested.is_set()
    with ControlClient(tmp_path / "state.json.sock") as client:
        assert client.ask("status")["guard"]["state"] == "gave_up"
        assert client.ask("start", ids=["other"]) == {"other": True}
    assert other.pid is not None


def test_restarted_guard_stops_a_remote_worker_that_an_operator_had_stopped_but_is_running_again(
    new_guard: GuardFactory,
) -> None:
    """The guard remembers the operator's stop command across its own restart."""
    guard = new_guard()
    agent = FakeLauncher(guard.remote_workers.launchers)
    agent.register()
    assert guard.failure_handler.stop(["remote"]) == {"remote": True}
    # The agent starts the worker without a command from the guard.
    agent.execute(RemoteCommand(number=9, verb=CommandVerb.START))
    guard.close()
    assert agent.pid is not None, "shutdown does not stop remote workers"

    guard = new_guard()
    agent.launchers = guard.remote_workers.launchers
    assert "remote" in guard.remote_workers
    with pytest.raises(NotRegistered, match="register again"):
        agent.beat()
    agent.launchers.on_command(lambda worker_id: agent.beat())
    agent.register()
    until(lambda: agent.pid is None)


def test_remote_worker_can_be_unregistered_only_after_its_agent_becomes_unreachable(
    new_guard: GuardFactory,
) -> None:
    """The worker's tasks (its assigned work items) then return to the guard's queue."""
    guard = new_guard(
        timeout_s=0.5, config=CONFIG.replace("stop_all_on_failure: true", "stop_all_on_failure: false")
    )
    agent = FakeLauncher(guard.remote_workers.launchers)
    agent.register(tasks=["shard-0"])
    assert guard.failure_handler.start(["remote"]) == {"remote": True}
    assert guard.state_manager.tasks_of("remote") == ["shard-0"]
    with pytest.raises(Conflict, match="still connected"):
        guard.remote_workers.launchers.forget("remote")
    agent.silent = True
    until(lambda: guard.remote_workers.statuses()["remote"].state is WorkerState.UNREACHABLE)
    until(lambda: not guard.failure_handler.in_progress)
    guard.remote_workers.launchers.forget("remote")
    until(lambda: guard.state_manager.task_queue() == ["shard-0"])
    with pytest.raises(UsageError, match="no worker 'remote' on another machine"):
        guard.remote_workers.launchers.forget("remote")


def test_agent_cannot_register_a_worker_id_that_a_local_or_remote_worker_already_uses(
    new_guard: GuardFactory,
) -> None:
    guard = new_guard()
    with pytest.raises(Conflict, match=r"'here' .*local worker"):
        FakeLauncher(guard.remote_workers.launchers, "here").register()
    FakeLauncher(guard.remote_workers.launchers).register()
    with pytest.raises(Conflict, match=r"in use .* node7 \(pid 70\)"):
        FakeLauncher(guard.remote_workers.launchers, name="b").register()
