"""``ProcessMonitor``, which detects crashed and hung workers and reports them to a failure callback.

A worker is registered by its PID, or tracked through the start and exit events of a fake process manager. A
monitor stall is a period in which the monitor's own loop did not run. A notify worker is one that sends
sd_notify(3) messages such as ``READY=1``.
"""

from __future__ import annotations

import contextlib
import errno
import json
import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from procguard.client.stack_dumps import STACK_SIGNAL
from procguard.config.worker import WorkerConfig
from procguard.errors import ProcGuardError, UsageError
from procguard.guard.monitoring import monitor as monitor_module
from procguard.guard.monitoring.monitor import HealthStatus, ProcessMonitor
from procguard.guard.monitoring.monitored_workers import _Posted
from procguard.process.events import WorkerEnded, WorkerEvent, WorkerStarted, WorkerStatus
from procguard.process.exits import Exit, ExitKind, WorkerState
from procguard.process.health import stacks
from tests.guard.programs import NOTIFY, WAIT, process
from tests.harness.waiting import DEADLINE_S, until

LONG_TIMEOUT_S = 1000.0


class MonitorRecorder:
    """Records the failure and status callbacks of a monitor."""

    def __init__(self, monitor: ProcessMonitor) -> None:
        self.monitor = monitor
        self.calls: list[list[str]] = []
        self.changes: list[tuple[str, HealthStatus]] = []
        monitor.set_failure_callback(self.calls.append)
        monitor.set_status_callback(lambda worker_id, status, _: self.changes.append((worker_id, status)))

    @property
    def failed(self) -> list[str]:
        return [worker_id for call in self.calls for worker_id in call]

    def until_failed(self, *worker_ids: str) -> None:
        until(lambda: sorted(self.failed) == sorted(worker_ids), f"failure of {worker_ids}")

    def until_status(self, worker_id: str, status: HealthStatus) -> None:
        until(lambda: self.monitor.get_status(worker_id) is status, f"{worker_id} {status.value}")


@contextlib.contextmanager
def running_monitor(*configs: WorkerConfig, **settings: Any) -> Iterator[MonitorRecorder]:
    settings = {"heartbeat_timeout": LONG_TIMEOUT_S, "zombie_detection": False, **settings}
    monitor = ProcessMonitor(configs, **settings)
    recorder = MonitorRecorder(monitor)
    monitor.start()
    try:
        yield recorder
    finally:
        monitor.stop()


def started(worker_id: str, pid: int) -> WorkerStarted:
    return WorkerStarted(worker_id, pid, at=0.0)


def ended(worker_id: str, code: int = 1) -> WorkerEnded:
    """Return the event for a worker that exited with an error."""
    return WorkerEnded(worker_id, Exit(ExitKind.ERROR, code, text=f"exit code {code}"), at=0.0)


def stopped(worker_id: str) -> WorkerEnded:
    return WorkerEnded(worker_id, Exit(ExitKind.OPERATOR, text="stopped by operator"), at=0.0)


@dataclass
class FakeProcesses:
    """A process manager whose events the test emits."""

    running: dict[str, WorkerStatus] = field(default_factory=dict)
    subscribers: list[Callable[[WorkerEvent], None]] = field(default_factory=list)
    stderr: bytes = b""

    def subscribe(self, callback: Callable[[WorkerEvent], None], /) -> None:
        self.subscribers.append(callback)

    def statuses(self) -> dict[str, WorkerStatus]:
        return self.running

    def tail(self, worker_id: str, bytes_max: int = 0, stream: str = "") -> bytes:
        if worker_id == "unknown":
            raise UsageError("unknown")
        return self.stderr[-bytes_max:]

    def emit(self, event: WorkerEvent) -> None:
        for subscriber in self.subscribers:
            subscriber(event)


def status(worker_id: str, pid: int | None, state: WorkerState = WorkerState.RUNNING) -> WorkerStatus:
    return WorkerStatus(worker_id, state, pid, started_at=1.5 if pid else None)


# --- exits ---


def test_killed_process_registered_by_pid_is_reported_as_failed() -> None:
    with running_monitor() as recorder, process(WAIT) as worker:
        recorder.monitor.register_worker("w", {"pid": worker.pid})
        assert recorder.monitor.get_status("w") is HealthStatus.HEALTHY
        worker.kill()
        recorder.until_failed("w")
        assert recorder.monitor.get_status("w") is HealthStatus.ZOMBIE
        assert recorder.monitor.get_reasons("w") == ["killed by SIGKILL"]


def test_clean_exit_is_not_a_failure() -> None:
    with running_monitor() as recorder, process(WAIT) as worker:
        recorder.monitor.register_worker("w", {"pid": worker.pid})
        assert worker.stdin is not None
        worker.stdin.close()
        recorder.until_status("w", HealthStatus.STOPPED)
        assert recorder.failed == []


def test_process_that_exited_before_registration_is_reported_as_dead() -> None:
    with process(WAIT) as worker:
        worker.kill()
    with running_monitor() as recorder:
        recorder.monitor.register_worker("w", {"pid": worker.pid})
        recorder.until_failed("w")
        assert recorder.monitor.get_status("w") is HealthStatus.DEAD


def test_pidfd_open_error_is_logged_and_not_treated_as_a_worker_exit(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def raise_emfile(_: int) -> int:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr("procguard.guard.monitoring.monitored_workers.pidfd_open", raise_emfile)
    with running_monitor() as recorder:
        recorder.monitor.register_worker("w", {"pid": os.getpid()})
        assert "w: Too many open files" in caplog.text
        assert recorder.monitor.get_status("w") is HealthStatus.HEALTHY


def test_worker_registered_before_the_monitor_starts_is_monitored_across_monitor_restarts() -> None:
    monitor = ProcessMonitor([{"worker_id": "w"}], zombie_detection=False)
    recorder = MonitorRecorder(monitor)
    with process(WAIT) as worker:
        monitor.register_worker("w", {"pid": worker.pid})
        # Repeated start() and stop() calls are harmless, and a stopped monitor can restart.
        for _ in range(2):
            monitor.start()
            monitor.start()
            monitor.stop()
            monitor.stop()
        monitor.start()
        worker.kill()
        recorder.until_failed("w")
        monitor.stop()


def test_process_is_still_monitored_after_its_worker_is_registered_again_with_new_settings() -> None:
    with running_monitor() as recorder, process(WAIT) as worker:
        recorder.monitor.register_worker("w", {"pid": worker.pid})
        recorder.monitor.register_worker("w", {"start_period": 5, "worker_type": "notify"})
        assert recorder.monitor.get_status("w") is HealthStatus.STARTING
        recorder.monitor.register_worker("w", {})
        assert recorder.monitor.get_status("w") is HealthStatus.STARTING
        worker.kill()
        recorder.until_failed("w")


def test_killing_a_worker_after_unregister_worker_reports_no_failure() -> None:
    with running_monitor() as recorder, process(WAIT) as worker, process(WAIT) as other:
        recorder.monitor.register_worker("w", {"pid": worker.pid})
        recorder.monitor.register_worker("other", {"pid": other.pid})
        assert recorder.monitor.unregister_worker("w")
        assert not recorder.monitor.unregister_worker("w")
        worker.kill()
        worker.wait()
        other.kill()
        recorder.until_failed("other")


def test_health_status_follows_the_start_crash_and_stop_events_of_the_process_manager() -> None:
    processes = FakeProcesses(
        running={
            "adopted": status("adopted", os.getpid()),
            "idle": status("idle", None, WorkerState.STOPPED),
        }
    )
    with running_monitor(process_manager=processes) as recorder:
        for worker_id in ("adopted", "idle", "w"):
            recorder.monitor.register_worker(worker_id)
        recorder.until_status("adopted", HealthStatus.HEALTHY)
        processes.emit(started("w", os.getpid()))
        recorder.until_status("w", HealthStatus.HEALTHY)
        processes.emit(ended("w", 3))
        recorder.until_failed("w")
        assert recorder.monitor.get_status("w") is HealthStatus.DEAD
        processes.emit(started("w", os.getppid()))
        recorder.until_status("w", HealthStatus.HEALTHY)
        processes.emit(stopped("w"))
        recorder.until_status("w", HealthStatus.STOPPED)
        processes.emit(ended("unregistered", 3))
        assert recorder.monitor.get_status("idle") is HealthStatus.UNKNOWN
        assert recorder.failed == ["w"]
        until(lambda: ("w", HealthStatus.STOPPED) in recorder.changes)
        assert [status.value for worker_id, status in recorder.changes if worker_id == "w"] == [
            *("healthy", "dead", "healthy", "stopped")
        ]


def test_start_and_exit_events_that_precede_registration_are_applied_at_registration() -> None:
    processes = FakeProcesses()
    with running_monitor(process_manager=processes) as recorder:
        recorder.monitor.register_worker("first")
        processes.emit(started("w", os.getpid()))
        processes.emit(started("gone", os.getpid()))
        processes.emit(ended("gone"))
        processes.emit(started("first", os.getppid()))
        # The monitor handles events in order, so waiting for the last event waits for all of them.
        recorder.until_status("first", HealthStatus.HEALTHY)
        recorder.monitor.register_worker("w")
        assert recorder.monitor.get_status("w") is HealthStatus.HEALTHY
        recorder.monitor.register_worker("gone")
        recorder.until_failed("gone")


def test_exit_event_wins_over_a_concurrent_status_query_that_shows_the_worker_running() -> None:
    class ExitDuringStatusQuery(FakeProcesses):
        def statuses(self) -> dict[str, WorkerStatus]:
            self.emit(ended("w", 3))
            return {"w": status("w", os.getpid())}

    with running_monitor(
        WorkerConfig(worker_id="w", command="x"), process_manager=ExitDuringStatusQuery()
    ) as recorder:
        recorder.until_failed("w")
        assert recorder.monitor.get_status("w") is HealthStatus.DEAD


def test_failures_in_one_loop_iteration_are_passed_to_the_callback_together() -> None:
    processes = FakeProcesses()
    with running_monitor(process_manager=processes) as recorder:
        names = [f"w{number}" for number in range(20)]
        for worker_id in names:
            recorder.monitor.register_worker(worker_id)
        # Queue all exit events at once, so that one iteration of the monitor's loop handles them.
        with recorder.monitor._inbox._lock:
            recorder.monitor._inbox._messages += [
                _Posted(
                    0.0,
                    each,
                    monitor_module.from_worker_event(ended(each)),
                )
                for each in names
            ]
        recorder.monitor._wake()
        recorder.until_failed(*names)
        assert len(recorder.calls) == 1


def test_failure_details_callback_receives_the_pid_failure_reason_and_exit_code() -> None:
    processes, failures = FakeProcesses(), []
    with running_monitor(process_manager=processes) as recorder:
        recorder.monitor.set_failure_details_callback(failures.extend)
        recorder.monitor.register_worker("w")
        processes.emit(started("w", os.getpid()))
        processes.emit(ended("w", 3))
        until(lambda: failures)
        [failure] = failures
        assert (failure.worker_id, failure.pid, failure.reason.text) == ("w", os.getpid(), "exit code 3")
        assert failure.exit == Exit(ExitKind.ERROR, 3, text="exit code 3")


def test_slow_failure_callback_does_not_block_monitoring() -> None:
    processes = FakeProcesses()
    recovering, calls = threading.Event(), []

    def recover(worker_ids: list[str]) -> None:
        calls.append(worker_ids)
        recovering.wait(DEADLINE_S)

    with running_monitor(process_manager=processes) as recorder:
        recorder.monitor.set_failure_callback(recover)
        for worker_id in "abc":
            recorder.monitor.register_worker(worker_id)
        processes.emit(ended("a"))
        until(lambda: calls == [["a"]])
        for worker_id in "bc":
            processes.emit(ended(worker_id))
            recorder.until_status(worker_id, HealthStatus.DEAD)
        assert calls == [["a"]]
        recovering.set()
        until(lambda: calls == [["a"], ["b", "c"]])


def test_failure_is_not_passed_to_the_callback_if_the_worker_has_already_restarted() -> None:
    processes = FakeProcesses()
    recovering, calls = threading.Event(), []

    def recover(worker_ids: list[str]) -> None:
        calls.append(worker_ids)
        recovering.wait(DEADLINE_S)

    with running_monitor(process_manager=processes) as recorder:
        recorder.monitor.set_failure_callback(recover)
        for worker_id in "abc":
            recorder.monitor.register_worker(worker_id)
            processes.emit(started(worker_id, os.getpid()))
        processes.emit(ended("a"))
        until(lambda: calls == [["a"]])
        for worker_id in "bc":
            processes.emit(ended(worker_id))
            recorder.until_status(worker_id, HealthStatus.DEAD)
        processes.emit(started("b", os.getppid()))
        recorder.until_status("b", HealthStatus.HEALTHY)
        recovering.set()
        until(lambda: calls == [["a"], ["c"]])
        until(lambda: recorder.monitor.report("b"))


def test_worker_that_is_being_stopped_is_not_reported_as_failed_for_missing_heartbeats() -> None:
    processes = FakeProcesses()
    with running_monitor(process_manager=processes, heartbeat_timeout=0.3) as recorder:
        for worker_id in ("stopping", "hung"):
            processes.running[worker_id] = status(worker_id, os.getpid())
            recorder.monitor.register_worker(worker_id)
            recorder.monitor.heartbeat(worker_id)
        processes.running["stopping"] = status("stopping", os.getpid(), WorkerState.STOPPING)
        recorder.until_status("stopping", HealthStatus.UNRESPONSIVE)
        recorder.until_failed("hung")
        processes.emit(stopped("stopping"))
        recorder.until_status("stopping", HealthStatus.STOPPED)
        assert recorder.calls == [["hung"]]


def test_callback_exception_is_logged_and_monitoring_continues(caplog: pytest.LogCaptureFixture) -> None:
    processes = FakeProcesses()

    def failing_callback(*_: object) -> None:
        raise RuntimeError("injected error")

    with running_monitor(process_manager=processes) as recorder:
        recorder.monitor.set_failure_callback(failing_callback)
        recorder.monitor.set_status_callback(failing_callback)
        recorder.monitor.register_worker("w")
        processes.emit(ended("w"))
        until(
            lambda: (
                "The failure callback raised" in caplog.text and "The status callback raised" in caplog.text
            )
        )
        recorder.monitor.set_failure_callback(recorder.calls.append)
        processes.emit(started("w", os.getpid()))
        processes.emit(ended("w"))
        recorder.until_failed("w")


# --- heartbeats and idle detection ---


def test_worker_fails_when_its_heartbeats_stop_and_recovers_when_they_resume() -> None:
    with running_monitor(heartbeat_timeout=0.3) as recorder:
        recorder.monitor.register_worker("w")
        recorder.monitor.register_worker("never")
        assert recorder.monitor.heartbeat("w")
        assert not recorder.monitor.heartbeat("unregistered")
        recorder.until_failed("w")
        assert recorder.monitor.get_status("w") is HealthStatus.UNRESPONSIVE
        assert recorder.monitor.get_status("never") is HealthStatus.UNKNOWN
        recorder.monitor.heartbeat("w")
        recorder.until_status("w", HealthStatus.HEALTHY)


def test_idle_worker_fails_and_a_worker_that_writes_output_stays_healthy(tmp_path: Path) -> None:
    busy = "import os, time\nwhile True: time.sleep(0.01); os.write(1, b'.')"
    settings: dict[str, Any] = {
        "heartbeat_timeout": 0.5,
        "monitoring_interval": 0.05,
        "zombie_detection": True,
    }
    with (
        running_monitor(**settings) as recorder,
        process(WAIT, output=tmp_path / "idle") as idle,
        process(busy, output=tmp_path / "busy") as writing,
    ):
        recorder.monitor.register_worker("idle", {"pid": idle.pid, "start_period": 0})
        recorder.monitor.register_worker("busy", {"pid": writing.pid, "start_period": 0})
        recorder.monitor.register_worker("starting", {"pid": os.getpid(), "start_period": 600})
        recorder.until_failed("idle")
        assert recorder.monitor.get_status("busy") is HealthStatus.HEALTHY
        usage = recorder.monitor.get_usage("idle")
        assert usage is not None
        assert usage.rss_bytes > 1 << 20
        assert recorder.monitor.get_usage("unregistered") is None


def test_first_get_usage_call_for_a_worker_already_reports_its_cpu_percentage() -> None:
    jump = [0.0]
    with running_monitor(clock=lambda: time.monotonic() + jump[0]) as recorder:
        recorder.monitor.register_worker("w", {"pid": os.getpid()})
        jump[0] = 5.0
        usage = recorder.monitor.get_usage("w")
        assert usage is not None
        assert usage.cpu_percent is not None


def test_monitor_stall_longer_than_the_heartbeat_timeout_is_logged_and_fails_no_worker(
    caplog: pytest.LogCaptureFixture,
) -> None:
    jump = [0.0]
    with running_monitor(heartbeat_timeout=1.5, clock=lambda: time.monotonic() + jump[0]) as recorder:
        recorder.monitor.register_worker("w")
        recorder.monitor.heartbeat("w")
        recorder.until_status("w", HealthStatus.HEALTHY)
        jump[0] = 500.0
        until(lambda: "stalled for" in caplog.text)
        assert recorder.monitor.get_status("w") is HealthStatus.HEALTHY
        assert recorder.failed == []
        recorder.until_failed("w")


def test_time_between_stopping_and_restarting_the_monitor_is_not_logged_as_a_stall(
    caplog: pytest.LogCaptureFixture,
) -> None:
    jump = [0.0]
    with running_monitor(heartbeat_timeout=1.5, clock=lambda: time.monotonic() + jump[0]) as recorder:
        recorder.monitor.register_worker("w")
        recorder.monitor.heartbeat("w")
        recorder.until_status("w", HealthStatus.HEALTHY)
        recorder.monitor.stop()
        jump[0] = 500.0
        recorder.monitor.start()
        recorder.until_failed("w")
        assert "stalled for" not in caplog.text


# --- sd_notify messages ---


def notifying_process(recorder: MonitorRecorder, program: str, log: Path | None = None) -> Any:
    return process(f"{NOTIFY}\n{program}", env=recorder.monitor.environment("w"), output=log)


def test_notify_worker_is_starting_until_it_sends_ready(tmp_path: Path) -> None:
    with running_monitor(state_dir=tmp_path) as recorder:
        program = "sys.stdin.readline(); say('READY=1\\nSTATUS=step 7'); sys.stdin.read()"
        with notifying_process(recorder, program) as worker:
            recorder.monitor.register_worker("w", {"pid": worker.pid, "worker_type": "notify"})
            assert recorder.monitor.get_status("w") is HealthStatus.STARTING
            worker.stdin.write(b"\n")
            worker.stdin.flush()
            recorder.until_status("w", HealthStatus.HEALTHY)
            assert recorder.monitor.get_reasons("w") == ["says: step 7"]


def test_notify_messages_are_accepted_from_a_workers_child_but_not_from_an_unrelated_process(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with running_monitor(heartbeat_timeout=0.3) as recorder:
        child = "import os\nsys.stdin.readline()\nif os.fork() == 0: say('WATCHDOG=1')\nsys.stdin.read()"
        with (
            notifying_process(recorder, child) as worker,
            notifying_process(recorder, "say('WATCHDOG=trigger')") as unrelated,
        ):
            recorder.monitor.register_worker("w", {"pid": worker.pid})
            # The child sends its heartbeat only after registration. Otherwise it could be logged as the first
            # unknown sender, and the monitor logs no further ones.
            worker.stdin.write(b"\n")
            worker.stdin.flush()
            until(lambda: f"process {unrelated.pid} belongs to no worker" in caplog.text)
            recorder.until_failed("w")
            assert recorder.monitor.get_reasons("w") == ["no heartbeat for 0.3 s"]


def test_worker_environment_sets_notify_socket_and_watchdog_usec(tmp_path: Path) -> None:
    monitor = ProcessMonitor(heartbeat_timeout=2.5, state_dir=tmp_path)
    wanted = {"NOTIFY_SOCKET": str(tmp_path / "notify.sock"), "WATCHDOG_USEC": "2500000"}
    wanted["PROCGUARD_PROGRESS"] = wanted["NOTIFY_SOCKET"]
    assert monitor.environment("w") == wanted
    monitor.start()
    assert monitor.environment("w") == wanted
    monitor.stop()
    nowhere = ProcessMonitor()
    assert nowhere.environment("w") == {}
    nowhere.start()
    place = Path(nowhere.environment("w")["NOTIFY_SOCKET"])
    assert place.is_socket()
    nowhere.stop()
    assert not place.parent.exists()


def test_unsupported_sd_notify_key_is_logged_only_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    program = "sys.stdin.readline(); [say('MAINPID=1') for _ in range(5)]; say('READY=1'); sys.stdin.read()"
    with running_monitor() as recorder, notifying_process(recorder, program) as worker:
        recorder.monitor.register_worker("w", {"pid": worker.pid, "worker_type": "notify"})
        worker.stdin.write(b"\n")
        worker.stdin.flush()
        recorder.until_status("w", HealthStatus.HEALTHY)
        assert caplog.text.count("MAINPID") == 1


CHILD_SENDS_READY = """
reading, writing = os.pipe()
if os.fork() == 0:
    say('READY=1')
    os.read(reading, 1)
    os._exit(0)
sys.stdin.readline()
os.write(writing, b'.')
os.wait()
print('gone', flush=True)
sys.stdin.read()
"""


def test_ready_message_sent_before_registration_makes_the_worker_healthy_once_registered(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The worker's child sends READY=1 and exits before the worker is registered."""
    log = tmp_path / "log"
    with (
        running_monitor() as recorder,
        notifying_process(recorder, CHILD_SENDS_READY, log) as worker,
        process(WAIT) as other,
    ):
        until(lambda: "belongs to no worker" in caplog.text)
        worker.stdin.write(b"\n")
        worker.stdin.flush()
        until(lambda: log.read_text() == "gone\n")
        recorder.monitor.register_worker("other", {"pid": other.pid, "worker_type": "notify"})
        recorder.monitor.register_worker("w", {"pid": worker.pid, "worker_type": "notify"})
        recorder.until_status("w", HealthStatus.HEALTHY)
        assert recorder.monitor.get_status("other") is HealthStatus.STARTING


def test_stale_exit_event_for_a_reused_pidfd_number_does_not_fail_a_running_worker() -> None:
    """The event of a closed pidfd can arrive after a running worker's pidfd has reused its number."""
    with running_monitor() as recorder, process(WAIT) as worker:
        recorder.monitor.register_worker("w", {"pid": worker.pid})
        pidfd = recorder.monitor._workers._workers["w"].pidfd
        assert pidfd is not None
        with recorder.monitor._workers._lock:
            recorder.monitor._workers._on_pidfd_ready(pidfd)
        assert recorder.monitor.get_status("w") is HealthStatus.HEALTHY


# --- the health URL ---


def test_worker_whose_health_url_stops_responding_is_unhealthy() -> None:
    with running_monitor() as recorder, socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
        config = {
            "pid": os.getpid(),
            "health_check_url": url,
            "health_check_interval": 0.05,
            "health_check_timeout": 0.1,
            "health_check_failures": 2,
        }
        recorder.monitor.register_worker("w", config)
        assert recorder.monitor.get_status("w") is HealthStatus.STARTING
        with listener.accept()[0] as connection:
            connection.recv(4096)
            connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        # The HTTP server answers only the first health check, so later checks time out.
        recorder.until_failed("w")
        assert recorder.monitor.get_status("w") is HealthStatus.UNHEALTHY
        assert "no response within 0.1 s" in recorder.monitor.get_reasons("w")[0]


# --- reports ---


def test_crash_report_includes_the_exit_code_the_end_of_stderr_and_the_workers_recent_history(
    tmp_path: Path,
) -> None:
    processes = FakeProcesses(stderr=b"x" * 100_000 + b"\xffTraceback: the end")
    with running_monitor(process_manager=processes, state_dir=tmp_path) as recorder:
        for worker_id in ("w", "unknown"):
            recorder.monitor.register_worker(worker_id)
            for attempt in range(25):
                processes.emit(started(worker_id, 10_000_000 + attempt))
                processes.emit(ended(worker_id, attempt))
            until(
                lambda worker_id=worker_id: (
                    (recorder.monitor.report(worker_id) or {}).get("text") == "exit code 24"
                )
            )
        report = recorder.monitor.report("w")
        assert report is not None
        assert (report["status"], report["cause"], report["pid"]) == ("dead", "died", 10_000_024)
        assert report["exit"] == {
            **{"kind": "error", "code": 24, "signal": None, "core_dumped": False},
            "text": "exit code 24",
        }
        assert len(report["history"]) == 20
        assert report["history"][-1]["text"] == "exit code 24"
        assert report["stderr"].endswith("Traceback: the end")
        assert len(report["stderr"]) <= 64 << 10
        assert (recorder.monitor.report("unknown") or {})["stderr"] == "(cannot be read: unknown)"
        files = list((tmp_path / "failures").glob("*-w.json"))
        assert report in [json.loads(file.read_text()) for file in files]


def test_failure_report_of_a_hung_worker_includes_its_stack_traces(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stacks, "find_py_spy", lambda: None)
    program = (
        f"import faulthandler, time\nfaulthandler.register({STACK_SIGNAL})\n"
        f"say('WATCHDOG=1\\nX_PROCGUARD_STACK_SIGNAL={STACK_SIGNAL}')\n"
        "def the_place_where_it_hangs(): time.sleep(1000)\nthe_place_where_it_hangs()"
    )
    with (
        running_monitor(heartbeat_timeout=0.5, state_dir=tmp_path) as recorder,
        notifying_process(recorder, program, tmp_path / "err") as worker,
    ):
        recorder.monitor.register_worker("w", {"pid": worker.pid})
        recorder.until_failed("w")
        until(lambda: recorder.monitor.report("w"))
        report = recorder.monitor.report("w") or {}
        assert (report["cause"], report["stacks_by"]) == ("no_heartbeat", "faulthandler")
        assert "the_place_where_it_hangs" in report["stacks"]
        assert report["threads"][0]["thread"] == worker.pid
        assert worker.poll() is None


# --- bad input ---


def test_worker_configs_may_be_a_list_or_a_mapping() -> None:
    config = WorkerConfig(worker_id="w", command="x", worker_type="notify")
    given = {"command": "x", "worker_type": "notify"}
    for configs in ([config], {"w": config}, [{"worker_id": "w", **given}], {"w": given}):
        # The configs may be WorkerConfigs or dicts.
        monitor = ProcessMonitor(configs)  # type: ignore[arg-type]
        monitor.register_worker("w", {"pid": os.getpid()})
        assert monitor.get_status("w") is HealthStatus.STARTING


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"monitoring_interval": 0}, "monitoring_interval: 0"),
        ({"heartbeat_timeout": float("nan")}, "heartbeat_timeout: nan"),
        ({"heartbeat_timeout": "10"}, "heartbeat_timeout: '10'"),
        ({"cpu_threshold": -1.0}, "cpu_threshold: -1.0"),
        ({"memory_threshold": None}, "memory_threshold: None"),
        ({"zombie_detection": "yes"}, "zombie_detection: 'yes'"),
        ({"worker_configs": [{"command": "x"}]}, "has no worker_id"),
        ({"worker_configs": [{"worker_id": "a b"}]}, "worker_id"),
        ({"worker_configs": [{"worker_id": "w", "start_perod": 1}]}, "start_perod"),
        (
            {"worker_configs": [{"worker_id": "w", "health_check_url": "x"}]},
            "health_check_url",
        ),
    ],
)
def test_invalid_settings_are_named_in_the_error(settings: dict[str, Any], expected: str) -> None:
    with pytest.raises(UsageError) as raised:
        ProcessMonitor(**settings)
    assert expected in str(raised.value)


@pytest.mark.parametrize("pid", [0, -1, "7", True])
def test_invalid_pid_is_rejected(pid: object) -> None:
    with pytest.raises(UsageError, match="process ID"):
        ProcessMonitor().register_worker("w", {"pid": pid})


def test_unusable_state_dir_raises_and_leaks_no_thread(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    before = set(threading.enumerate())
    monitor = ProcessMonitor(state_dir=tmp_path / "file")
    with pytest.raises(ProcGuardError, match="cannot create"):
        monitor.start()
    monitor.stop()
    assert set(threading.enumerate()) <= before


def test_internal_error_does_not_stop_monitoring(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(monitor_module, "PAUSE_AFTER_BUG_S", 0.0)
    with running_monitor() as recorder, process(WAIT) as worker:
        recorder.monitor.register_worker("w", {"pid": worker.pid})
        recorder.monitor._inbox._messages.append(_Posted(0.0, "w", "no event"))  # type: ignore[arg-type]
        with monkeypatch.context() as patch:
            patch.setattr(type(recorder.monitor._workers), "_read_inbox", lambda _: 1 / 0)
            recorder.monitor._wake()
            until(lambda: "Internal error" in caplog.text)
        recorder.monitor._inbox._messages.clear()
        worker.kill()
        recorder.until_failed("w")
