"""The guard's own wiring, in this process: what it does when a part of it cannot be opened or closed."""

from __future__ import annotations

import signal
import socket
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from procguard import ProcGuard
from procguard.adapters import CheckpointAdapter, MockCommunicationAdapter
from procguard.adapters.communication.base import WorkerFailure
from procguard.guard.recovery.state import StateManager
from procguard.process.exits import ExitKind, WorkerState
from procguard.process.health.events import HealthStatus
from procguard.process.stop_signals import Terminal
from tests.guard.programs import until


class Unreachable(MockCommunicationAdapter):
    """Anybody's adapter, which raises what it likes."""

    def initialize(self) -> None:
        raise OSError("no route to host")


class Sticky(MockCommunicationAdapter):
    def close(self) -> None:
        raise RuntimeError("not now")


@pytest.fixture
def told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """The service manager."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(str(tmp_path / "n"))
        listening.settimeout(30)
        monkeypatch.setenv("NOTIFY_SOCKET", listening.getsockname())
        yield listening


def guard_with(tmp_path: Path, adapter: type | None = None, command: str = "sleep 1000") -> ProcGuard:
    kind = f"{adapter.__module__}:{adapter.__name__}" if adapter else "mock"
    config = tmp_path / "guard.yaml"
    config.write_text(
        f"workers: [{{worker_id: w0, command: {command}}}]\n"
        f"communication: {{adapter_type: '{kind}'}}\n"
        "state: {state_file: state.json}\n"
        "logging: {file: guard.log}\n"
    )
    return ProcGuard(config)


def test_an_adapter_that_cannot_be_initialized_ends_the_guard_and_is_named(tmp_path: Path) -> None:
    assert guard_with(tmp_path, Unreachable).run() == 1
    log = (tmp_path / "guard.log").read_text()
    assert "Unreachable' could not be initialized: OSError: no route to host; correct" in log
    assert "bug" not in log


def test_a_page_whose_modules_are_missing_is_a_mistake_in_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    guard = guard_with(tmp_path)
    with guard.config_path.open("a") as file:
        file.write("web: {enabled: true, port: 0}\n")
    monkeypatch.setitem(sys.modules, "procguard.web.guard_server", None)
    assert guard.run() == 2
    assert "pip install 'procguard[web]'" in (tmp_path / "guard.log").read_text()


def test_a_port_in_use_may_be_free_at_the_next_try(tmp_path: Path) -> None:
    guard = guard_with(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as other, guard.config_path.open("a") as file:
        file.write(f"web: {{enabled: true, port: {other.getsockname()[1]}}}\n")
        file.flush()
        assert guard.run() == 1, "2 would keep a service manager from trying again"
    assert "is in use on 127.0.0.1" in (tmp_path / "guard.log").read_text()


def test_a_good_end_leaves_the_next_guard_nobody_to_stop(tmp_path: Path) -> None:
    guard = guard_with(tmp_path)
    guard.start_workers()
    guard.close()
    assert not StateManager(tmp_path / "state.json").document.ending


def test_an_adapter_that_cannot_be_closed_keeps_nothing_else_open(tmp_path: Path) -> None:
    assert guard_with(tmp_path, Sticky, command="'true'").run() == 0
    assert "RuntimeError: not now" in (tmp_path / "guard.log").read_text()
    assert guard_with(tmp_path, command="'true'").run() == 0, "the state is nobody's any more"


def test_who_has_ended_is_not_told_to_be_healthy_afterwards(tmp_path: Path) -> None:
    guard = guard_with(tmp_path, command="'false', restart: never")
    try:
        guard.start_workers()
        until(lambda: "exit code 1" in [event["text"] for event in guard.event_log.since(None, 9)])
        told = guard.process_monitor._status_callback  # as when the monitor's thread is late
        assert told is not None
        guard.event_log.add("mark", "from here on")
        told("w0", HealthStatus.HEALTHY, ())
        events = [event["text"] for event in guard.event_log.since(None, 100)]
        assert "healthy" not in events[events.index("from here on") :]
    finally:
        guard.close()


def test_a_worker_that_hangs_can_be_saved_before_it_is_stopped(tmp_path: Path) -> None:
    states = []

    class Checkpoints(CheckpointAdapter):
        def before_stop(self, worker_ids: Sequence[str]) -> None:
            states.append(guard.process_manager.get_worker_status("w0").state)

        def after_restart(self, worker_ids: Sequence[str]) -> None:
            pass

    guard = guard_with(tmp_path)
    guard.checkpoint_adapter = Checkpoints()
    try:
        guard.start_workers()
        guard._events.adapter_failures([WorkerFailure("w0", "it computes no more", 0, "")])
        until(lambda: guard.process_manager.get_worker_status("w0").restarts, "it is replaced")
        last = guard.process_manager.get_worker_status("w0").last_exit
        assert last is not None
        assert (last.kind, last.text) == (ExitKind.WATCHDOG, "hung: it computes no more")
        assert states == [WorkerState.RUNNING]
    finally:
        guard.close()


def test_who_starts_the_workers_before_running_is_ready_too(tmp_path: Path, told: socket.socket) -> None:
    guard = guard_with(tmp_path)
    try:
        guard.load_config()
        guard.setup_logging()
        guard.initialize_components()
        assert guard.start_workers()
        assert told.recv(100) == b"READY=1\nSTATUS=guarding 1 workers"
    finally:
        guard.close()
    assert guard.process_manager.get_worker_status("w0").pid is None


def test_the_end_of_a_terminal_comes_twice_and_forces_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    guard, told = guard_with(tmp_path), []
    is_there = iter([True, False, False])
    guard._terminal = Terminal(lambda: next(is_there))

    def stop() -> None:
        told.append("stop")
        guard._stop_asked.set()

    monkeypatch.setattr(guard, "stop", stop)
    guard._signalled(signal.SIGHUP)
    guard._signalled(signal.SIGHUP)
    assert told == ["stop"]
    guard._signalled(signal.SIGTERM)
    assert told == ["stop", "stop"], "an operator who says it again does mean it"
