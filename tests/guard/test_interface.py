"""Smoke tests for the public API and command line of the guard, the supervisor of worker processes.

The ``ProcGuard`` class is the guard. Adapters are its plugins: a communication adapter exchanges heartbeats
and commands with workers, and a checkpoint adapter has hooks around restarts. A task is a named work item
that is assigned to a worker.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from procguard import ProcGuard
from procguard.adapters import (
    CheckpointAdapter,
    CommandAnswer,
    CommunicationAdapter,
    LighthouseAdapter,
    MockCommunicationAdapter,
    ZMQCommunicationAdapter,
)
from procguard.client import Heart
from procguard.config import ConfigLoader
from procguard.core import FailureHandler, HealthStatus, ProcessManager, ProcessMonitor, StateManager
from procguard.errors import ConfigError, UsageError
from tests.cli.guards import Guard, python
from tests.guard.processes import lives
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY
from tests.harness.waiting import DEADLINE_S, until

EVERY_KEY = """
workers:
  - worker_id: trainer-0
    command: sleep 1000
    working_dir: .
    env: {OMP_NUM_THREADS: "4"}
    env_file: []
    pid_file: trainer-0.pid
    worker_type: process
    max_restarts: 3
    restart_delay: 2.0
    restart_window: 60
    restart_delay_max: 30
    restart: on_failure
    health_check_url: http://127.0.0.1:9/health
    health_check_interval: 5
    health_check_timeout: 2
    health_check_failures: 3
    stop_signal: SIGINT
    stop_timeout: 5
    start_period: 0.2
    depends_on: []
    tasks: [shard-0]
    takes_tasks: true
    log_file: trainer-0.log
    log_rotation: {max_bytes: 1048576, backups: 2}
    on_supervisor_death: kill
  - worker_id: trainer-1
    command: [sleep, "1000"]
    depends_on: [trainer-0]
monitoring:
  interval: 1.0
  heartbeat_timeout: 30.0
  zombie_detection: true
  cpu_threshold: 1.0
  memory_threshold: 1.0
recovery:
  enable_auto_recovery: true
  stop_all_on_failure: true
  task_reassignment: false
  recovery_timeout: 300
  max_recovery_attempts: 3
communication:
  adapter_type: mock
  adapter_config: {host: localhost, port_base: 5555, timeout: 5000}
state: {state_file: procguard_state.json, auto_save: true}
logging: {level: INFO, file: procguard.log, format: "%(asctime)s %(levelname)s %(message)s"}
web: {enabled: false, host: 127.0.0.1, port: 8080}
"""


@pytest.fixture
def manager() -> Iterator[ProcessManager]:
    with ProcessManager() as manager:
        yield manager


def write_config(directory: Path, text: str) -> Path:
    path = directory / "procguard_config.yaml"
    path.write_text(text)
    return path


# --- ProcGuard


def test_procguard_setup_methods_can_be_called_one_by_one_before_run(tmp_path: Path) -> None:
    guard = ProcGuard(write_config(tmp_path, EVERY_KEY))
    guard.load_config()
    guard.setup_logging()
    guard.initialize_components()
    assert guard.start_workers()
    try:
        pids = until(
            lambda: [pid for s in guard.process_manager.statuses().values() if (pid := s.pid)], "they run"
        )
        assert len(pids) == 2
        assert (tmp_path / "trainer-0.pid").read_text().strip() == str(pids[0])
        ends = threading.Timer(0.1, guard.stop)
        ends.start()
        assert guard.run() == 0, "run() supervises the started workers until stop()"
        ends.join()
    finally:
        guard.close()
    assert not any(map(lives, pids))
    log = (tmp_path / "procguard.log").read_text()
    assert "INFO Supervising 2 workers" in log


def test_run_works_outside_the_main_thread_and_returns_0_when_the_worker_finishes(tmp_path: Path) -> None:
    text = yaml.safe_dump({"workers": [{"worker_id": "a", "command": "true"}]})
    guard = ProcGuard(str(write_config(tmp_path, text)))
    codes: list[int] = []
    thread = threading.Thread(target=lambda: codes.append(guard.run()))
    thread.start()
    thread.join(DEADLINE_S)
    assert codes == [0]
    guard.close()
    guard.stop()


def test_checkpoint_adapter_hooks_run_before_workers_stop_and_after_they_restart_on_a_failure(
    tmp_path: Path,
) -> None:
    notified: list[tuple[str, ...]] = []

    class Checkpoints(CheckpointAdapter):
        def before_stop(self, worker_ids: Any) -> None:
            notified.append(("before_stop", *worker_ids))

        def after_restart(self, worker_ids: Any) -> None:
            notified.append(("after_restart", *worker_ids))

    text = yaml.safe_dump({"workers": [{"worker_id": w, "command": "sleep 1000"} for w in "ab"]})
    guard = ProcGuard(write_config(tmp_path, text), checkpoint_adapter=Checkpoints())
    try:
        assert guard.start_workers()
        assert guard.process_manager.kill_worker("a", "KILL")
        until(lambda: len(notified) == 2, "both hooks are called")
        assert notified == [("before_stop", "a", "b"), ("after_restart", "a", "b")]
    finally:
        guard.close()


def test_load_config_reports_all_errors(tmp_path: Path) -> None:
    text = "workers:\n  - worker_id: a\n  - {worker_id: a, command: sleep 1, restart_dealy: 3}\n"
    with pytest.raises(ConfigError) as caught:
        ProcGuard(write_config(tmp_path, text)).load_config()
    assert "workers[0].command is missing" in str(caught.value)
    assert "did you mean restart_delay?" in str(caught.value)


@pytest.mark.parametrize("command", [["procguard.main"], ["procguard.main", "--config"]])
def test_running_the_cli_without_a_config_file_mentions_the_config_option_without_a_traceback(
    command: list[str],
) -> None:
    done = subprocess.run(
        [sys.executable, "-m", *command], cwd=REPOSITORY, capture_output=True, text=True, check=False
    )
    assert "--config" in done.stdout + done.stderr
    assert "Traceback" not in done.stderr


def test_running_the_cli_with_an_invalid_config_exits_with_2_and_names_the_invalid_key(
    tmp_path: Path,
) -> None:
    with Guard(tmp_path, [{"worker_id": "a", "command": "no-such-program"}]) as guard:
        started = guard.run_another()
        assert started.returncode == 2
        assert "workers[0].command" in started.stderr
        assert "no-such-program" in started.stderr
        assert "Traceback" not in started.stderr


def test_guard_process_runs_with_a_config_that_sets_every_key(tmp_path: Path) -> None:
    with Guard(tmp_path, []) as guard:
        guard.config.write_text(EVERY_KEY.replace("health_check_url: http://127.0.0.1:9/health", ""))
        guard.state_file = tmp_path / "procguard_state.json"
        guard.start()
        pids = guard.until_running("trainer-0", "trainer-1")
        assert (tmp_path / "trainer-0.pid").read_text().strip() == str(pids["trainer-0"])
        assert guard.cli_json("tasks")["workers"]["trainer-0"] == ["shard-0"]
        assert (tmp_path / "procguard_state.json").exists()
        assert (tmp_path / "trainer-0.log").exists()
        assert guard.stop() == 0
        assert not (tmp_path / "trainer-0.pid").exists()


def test_a_guard_with_no_configured_workers_keeps_running_and_answers_status_requests(tmp_path: Path) -> None:
    with Guard(tmp_path, []) as guard:
        guard.config.write_text("state: {state_file: state.json}\n")
        guard.start()
        guard.until(guard.snapshot, "the control socket responds")
        assert guard.workers() == {}
        assert guard.stop() == 0


# --- ConfigLoader


def test_config_loader_parses_a_file_that_sets_every_supported_worker_key(tmp_path: Path) -> None:
    config = ConfigLoader(write_config(tmp_path, EVERY_KEY)).load()
    first, second = config.workers
    assert first.command == ("sleep", "1000") == second.command
    assert (first.max_restarts, first.restart_delay, first.stop_signal) == (3, 2.0, "SIGINT")
    assert config.monitoring.heartbeat_timeout == 30.0
    assert config.recovery.max_recovery_attempts == 3
    assert config.communication.adapter_config.timeout == 5000
    assert config.state.state_file == str(tmp_path / "procguard_state.json")
    assert config.web.port == 8080
    set_keys = set(yaml.safe_load(EVERY_KEY)["workers"][0])
    assert set_keys == set(type(first).model_fields), "EVERY_KEY lists every worker key"


# --- the classes of procguard.core


def test_process_manager_starts_restarts_and_stops_workers(manager: ProcessManager) -> None:
    for name in ("w0", "w1", "w2"):
        manager.register_worker_config(name, {"command": "sleep 1000", "working_dir": "/", "max_restarts": 3})
    assert manager.start_worker("w0") and manager.start_worker("w1")
    status = manager.get_worker_status("w0")
    assert status["state"] == "running"
    assert lives(status["pid"])
    assert manager.restart_healthy_workers(["w1"]) == {"w0": True}
    assert manager.get_worker_status("w0")["pid"] != status["pid"]
    assert manager.stop_worker("w0", force=False)
    assert manager.stop_worker("w0", force=True)
    assert manager.stop_all_workers(force=False) == {"w0": True, "w1": True, "w2": True}
    assert manager.get_worker_status("w1")["state"] == "stopped"
    with pytest.raises(UsageError, match="w9"):
        manager.start_worker("w9")


def test_process_monitor_calls_the_failure_callback_with_the_id_of_a_killed_worker() -> None:
    failed: list[list[str]] = []
    notified = threading.Event()

    def callback(worker_ids: list[str]) -> None:
        failed.append(worker_ids)
        notified.set()

    monitor = ProcessMonitor(
        [], monitoring_interval=1.0, heartbeat_timeout=10.0, zombie_detection=True, cpu_threshold=1.0,
        memory_threshold=1.0,
    )  # fmt: skip
    with subprocess.Popen(["sleep", "1000"]) as process:
        monitor.register_worker("w1", {"pid": process.pid})
        monitor.register_worker("w2", {})
        monitor.set_failure_callback(callback)
        monitor.start()
        try:
            until(lambda: monitor.get_status("w1") is HealthStatus.HEALTHY, "the worker is healthy")
            process.kill()
            assert notified.wait(DEADLINE_S)
            assert failed == [["w1"]]
            assert monitor.get_status("w1") in (HealthStatus.DEAD, HealthStatus.ZOMBIE)
        finally:
            monitor.stop()
            process.kill()


def test_process_monitor_detects_the_kill_of_a_worker_that_a_process_manager_started(
    manager: ProcessManager,
) -> None:
    configs = [{"worker_id": "w0", "command": "sleep 1000"}]
    manager.register_worker_config("w0", configs[0])
    notified = threading.Event()
    monitor = ProcessMonitor(configs, heartbeat_timeout=10.0, process_manager=manager)
    monitor.set_failure_callback(lambda worker_ids: notified.set())
    monitor.start()
    try:
        manager.start_worker("w0")
        until(lambda: monitor.get_status("w0") is HealthStatus.HEALTHY, "the worker is healthy")
        os.kill(manager.get_worker_status("w0")["pid"], 9)
        assert notified.wait(DEADLINE_S)
    finally:
        monitor.stop()


@pytest.mark.parametrize(
    "recovery_config", [None, {}, {"stop_all_on_failure": False}, {"task_reassignment": True}]
)
def test_failure_handler_recovers_from_a_killed_worker_with_default_or_partial_settings(
    manager: ProcessManager, recovery_config: dict[str, bool] | None
) -> None:
    """By default, all workers are restarted.

    Depending on the settings, only the failed worker is restarted, or its tasks move to another worker.
    """
    state = StateManager()
    for name in ("w0", "w1"):
        manager.register_worker_config(name, {"command": "sleep 1000", "tasks": [f"task of {name}"]})
        state.add_task(f"task of {name}", worker_id=name)
        manager.start_worker(name)
    handler = FailureHandler(state, manager, recovery_config)
    before = {name: status.pid for name, status in manager.statuses().items()}
    assert before["w0"]
    os.kill(before["w0"], 9)
    until(lambda: manager.get_worker_status("w0")["pid"] is None, "it is dead")
    assert handler.handle_failure(["w0"])
    after = {name: status.pid for name, status in manager.statuses().items()}
    if recovery_config == {"task_reassignment": True}:
        assert after["w0"] is None
        assert state.tasks_of("w1") == ["task of w0", "task of w1"]
    else:
        assert after["w0"] not in (None, before["w0"])
        assert (after["w1"] == before["w1"]) is (recovery_config == {"stop_all_on_failure": False})
    handler.close()


def test_state_manager_persists_worker_states_and_tasks(tmp_path: Path) -> None:
    path = tmp_path / "procguard_state.json"
    state = StateManager(path)
    state.update_worker_state("w0", phase="training", step=3)
    assert state.get_worker_state("w0")["step"] == 3
    state.add_task("t0", {"shard": 0}, worker_id="w0")
    state.add_task("t1", worker_id="w1")
    state.enqueue_task("t2")
    assert state.task_queue() == ["t2"]
    assert state.next_task("w1") == "t2"
    assert state.reassign_tasks("w0", "w1") == ["t0"]
    threads = [
        threading.Thread(target=lambda n=n: [state.add_task(f"{n}-{i}", worker_id="w2") for i in range(20)])
        for n in range(4)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    state.complete_task("t1")
    state.save()
    state.close()
    again = StateManager(path)
    assert sorted(again.tasks_of("w1")) == ["t0", "t2"]
    assert len(again.tasks_of("w2")) == 80
    assert again.worker_states()["w0"]["phase"] == "training"
    assert not again.tasks_of("w0")


def test_the_health_status_enum_has_all_of_its_documented_members() -> None:
    names = {"HEALTHY", "STARTING", "UNHEALTHY", "UNRESPONSIVE", "DEAD", "ZOMBIE", "STOPPED", "UNKNOWN"}
    assert names <= set(HealthStatus.__members__)


# --- adapters


def test_mock_adapter_accepts_commands_and_heartbeats_only_for_registered_workers() -> None:
    heartbeats: list[str] = []
    adapter = MockCommunicationAdapter()
    assert isinstance(adapter, CommunicationAdapter)
    with adapter:
        adapter.register_worker("w0")
        adapter.set_heartbeat_callback(heartbeats.append)
        assert adapter.send_command("w0", "save", step=3) is True
        assert adapter.send_command("nobody", "save") is False
        assert list(adapter.sent) == [("w0", "save", {"step": 3})]
        assert adapter.send_heartbeat("w0") is True
        assert adapter.send_heartbeat("nobody") is False
    until(lambda: heartbeats == ["w0"], "the heartbeat callback is called")


def test_zmq_adapter_receives_heartbeats_from_the_client_library() -> None:
    heartbeats = threading.Event()
    adapter = ZMQCommunicationAdapter(host="127.0.0.1", port_base=reserve_ports(), timeout=5000)
    adapter.set_heartbeat_callback(lambda worker_id: heartbeats.set())
    beats = "import time\nfrom procguard.client import beat\nwhile beat(): time.sleep(0.02)"
    with adapter:
        adapter.register_worker("w0")
        environ = {**os.environ, **adapter.environment("w0")}
        with subprocess.Popen([sys.executable, "-c", beats], cwd=REPOSITORY, env=environ) as process:
            try:
                assert heartbeats.wait(DEADLINE_S)
            finally:
                process.kill()


def test_zmq_adapter_delivers_commands_to_a_worker_and_returns_its_reply() -> None:
    done: list[tuple[str, dict[str, Any]]] = []
    adapter = ZMQCommunicationAdapter(host="127.0.0.1", port_base=reserve_ports(), timeout=10_000)
    with adapter:
        adapter.register_worker("w0")
        place = adapter.environment("w0")

        def on_command(name: str, arguments: Any) -> int:
            done.append((name, dict(arguments)))
            return 7

        with Heart(on_command, environ=place):
            until(lambda: adapter.connected_workers() == ["w0"], "the worker connects")
            assert adapter.send_command("w0", "save", step=3) is True
            assert adapter.request("w0", "save", {"step": 4}) == CommandAnswer(True, 7)
        assert adapter.send_command("nobody", "save") is False
    assert done == [("save", {"step": 3}), ("save", {"step": 4})]


def test_lighthouse_adapter_is_a_subclass_of_communication_adapter() -> None:
    assert issubclass(LighthouseAdapter, CommunicationAdapter)


class CustomAdapter(MockCommunicationAdapter):
    """A user-defined adapter, which receives ``adapter_config`` as keyword arguments."""

    def __init__(self, greeting: str = "", **rest: Any) -> None:
        super().__init__()
        self.greeting = greeting

    def environment(self, worker_id: str) -> dict[str, str]:
        return {"GREETING": f"{self.greeting}, {worker_id}"}


@pytest.mark.slow
def test_a_custom_adapter_is_loaded_by_import_path_and_can_set_worker_environment_variables(
    tmp_path: Path,
) -> None:
    command = python(f"import os; open({str(tmp_path / 'greeting')!r}, 'w').write(os.environ['GREETING'])")
    own = {
        "adapter_type": "tests.guard.test_interface:CustomAdapter",
        "adapter_config": {"greeting": "hello"},
    }
    with Guard(tmp_path, [{"worker_id": "w0", "command": command}], communication=own) as guard:
        guard.start()
        assert guard.wait() == 0, guard.printed
    assert (tmp_path / "greeting").read_text() == "hello, w0"
