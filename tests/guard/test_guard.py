"""End-to-end tests of the guard, the supervisor that starts, monitors, and restarts worker processes.

By default, one failure restarts all workers. "Stop all" refers to this setting, ``stop_all_on_failure``. A
task is a named work item, such as a data shard, that is assigned to a worker. The guard saves its state to a
file. A restarted guard adopts the workers that are still running, which means that it supervises them without
restarting them.
"""

from __future__ import annotations

import json
import os
import resource
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from tests.cli.guards import Guard, environ_of, python, worker
from tests.guard.processes import lives
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY
from tests.harness.waiting import lines, until

pytestmark = pytest.mark.slow

FAST_MONITORING = {"interval": 0.1, "heartbeat_timeout": 0.5}
NO_STOP_ALL = {"stop_all_on_failure": False}


@pytest.mark.core
def test_one_workers_crash_restarts_all_workers_with_the_same_task_assignments(tmp_path: Path) -> None:
    workers = [worker("a", tasks=["s0", "s1"]), worker("b", tasks=["s2"])]
    with Guard(tmp_path, workers) as guard:
        guard.start()
        before = guard.until_running("a", "b")
        os.kill(before["a"], signal.SIGKILL)
        guard.until_recovered()
        after = guard.until_running("a", "b")
        assert not set(before.values()) & set(after.values())
        tasks = {name: json.loads(environ_of(pid)["PROCGUARD_TASKS"]) for name, pid in after.items()}
        assert tasks == {"a": ["s0", "s1"], "b": ["s2"]}
        shown = guard.workers()
        assert shown["a"]["last_exit"]["kind"] == "signal"
        assert shown["a"]["restarts"] == 1
        assert shown["b"]["last_exit"]["text"] == "stopped for a recovery"
        assert shown["b"]["restarts"] == 0, "a healthy worker's restart is not counted"
        reports = guard.data_directory / "failures"
        [report] = guard.until(lambda: list(reports.glob("*.json")), "there is a report")
        assert "SIGKILL" in report.read_text()
        assert guard.stop() == 0


def test_without_stop_all_only_the_failed_worker_restarts(tmp_path: Path) -> None:
    with Guard(tmp_path, [worker("a"), worker("b")], recovery=NO_STOP_ALL) as guard:
        guard.start()
        before = guard.until_running("a", "b")
        os.kill(before["a"], signal.SIGSEGV)
        guard.until_recovered()
        after = guard.until_running("a", "b")
        assert after["b"] == before["b"]
        assert after["a"] != before["a"]


@pytest.mark.release
@pytest.mark.parametrize("stop_all", [True, False])
def test_a_failed_worker_whose_tasks_were_reassigned_stays_down_until_started_manually(
    tmp_path: Path, stop_all: bool
) -> None:
    workers = [worker("a", tasks=["s0"]), worker("b", tasks=["s1"]), worker("c", tasks=["s2", "s3"])]
    recovery = {"task_reassignment": True, "stop_all_on_failure": stop_all}
    with Guard(tmp_path, workers, recovery=recovery) as guard:
        guard.start()
        before = guard.until_running("a", "b", "c")
        os.kill(before["a"], signal.SIGKILL)
        guard.until_recovered()
        after = guard.until_running("b", "c")
        assert sorted(json.loads(environ_of(after["b"])["PROCGUARD_TASKS"])) == ["s0", "s1"]
        assert (after["c"] == before["c"]) is not stop_all
        assert guard.cli_json("tasks")["workers"] == {"a": [], "b": ["s0", "s1"], "c": ["s2", "s3"]}
        [out] = [one for one in guard.cli_json("status")["workers"] if one["worker_id"] == "a"]
        assert out["state"] == "failed"
        assert "its tasks were reassigned to b" in " ".join(out["reasons"])
        assert guard.cli_json("start", "a") == {"a": True}
        guard.until_running("a", "b", "c")


@pytest.mark.release
def test_simultaneous_worker_failures_cause_a_single_restart_of_all_workers(tmp_path: Path) -> None:
    ids = [f"w{n}" for n in range(4)]
    with Guard(tmp_path, [worker(name) for name in ids]) as guard:
        guard.start()
        before = guard.until_running(*ids)
        # Pause the guard so that it sees all worker exits together, even on a slow machine.
        guard.signal(signal.SIGSTOP)
        for pid in list(before.values())[:3]:
            os.kill(pid, signal.SIGKILL)
        guard.signal(signal.SIGCONT)
        guard.until_recovered()
        after = guard.until_running(*ids)
        assert not set(before.values()) & set(after.values())
        assert guard.state()["chains_count"] == 1


SENDS_HEARTBEATS = """
import time
from procguard.client import beat
for n in range(10 ** 6):
    beat()
    time.sleep(0.05)
    if n == 10:
        open("beats", "w")
"""


@pytest.mark.core
def test_a_worker_that_stops_sending_heartbeats_is_killed_and_restarted(tmp_path: Path) -> None:
    port = reserve_ports()
    zmq = {"adapter_type": "zmq", "adapter_config": {"port_base": port}}
    entry = worker(
        "a",
        [sys.executable, "-c", SENDS_HEARTBEATS],
        working_dir=str(tmp_path),
        env={"PYTHONPATH": str(REPOSITORY)},
    )
    monitoring = {**FAST_MONITORING, "heartbeat_timeout": 1.5}
    with Guard(tmp_path, [entry], communication=zmq, monitoring=monitoring) as guard:
        guard.start()
        pid = guard.until_running("a")["a"]
        guard.until((tmp_path / "beats").exists, "the worker has sent heartbeats")
        os.kill(pid, signal.SIGSTOP)
        guard.until(lambda: guard.pids().get("a", pid) != pid, "the worker is replaced")
        assert not lives(pid)
        shown = guard.workers()["a"]["last_exit"]
        assert (shown["kind"], "no heartbeat" in shown["text"]) == ("watchdog", True)


NOTIFIES = """
import os, socket, signal, time
s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); s.connect(os.environ["NOTIFY_SOCKET"])
s.send(b"READY=1\\nWATCHDOG=1\\nSTATUS=at work")
time.sleep(1000)
"""


@pytest.mark.release
def test_a_worker_that_stops_sending_sd_notify_watchdog_pings_is_killed_and_restarted(tmp_path: Path) -> None:
    entry = worker("a", python(NOTIFIES), worker_type="notify")
    with Guard(tmp_path, [entry], monitoring=FAST_MONITORING) as guard:
        guard.start()
        pid = guard.until_running("a")["a"]
        guard.until(lambda: guard.pids().get("a", pid) != pid, "the worker is replaced")
        assert guard.workers()["a"]["last_exit"]["kind"] == "watchdog"
        assert not lives(pid)


class _HealthHandler(BaseHTTPRequestHandler):
    status = 200

    def do_GET(self) -> None:
        self.send_response(type(self).status)
        self.end_headers()

    def log_message(self, format: str, *args: Any) -> None:
        """Suppress request logging."""


@contextmanager
def health_server() -> Iterator[tuple[str, type[_HealthHandler]]]:
    """Yield a health check URL and the handler class whose ``status`` sets the response."""

    class Handler(_HealthHandler):
        pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/health", Handler
        finally:
            server.shutdown()
            thread.join()


@pytest.mark.release
def test_a_worker_whose_http_health_check_fails_is_restarted(tmp_path: Path) -> None:
    with health_server() as (url, answers):
        checks = {"health_check_url": url, "health_check_interval": 0.1, "health_check_failures": 2}
        with Guard(tmp_path, [worker("a", **checks, start_period=0)], monitoring=FAST_MONITORING) as guard:
            guard.start()
            pid = guard.until_running("a")["a"]
            guard.until(lambda: guard.workers()["a"]["health"] == "healthy", "the health check passes")
            answers.status = 500
            guard.until(lambda: guard.pids().get("a", pid) != pid, "the worker is replaced")
            answers.status = 200
            assert "health checks failed" in guard.workers()["a"]["last_exit"]["text"]


def test_guard_restarted_after_sigkill_adopts_and_supervises_its_workers(tmp_path: Path) -> None:
    with Guard(tmp_path, [worker("a", tasks=["s0"]), worker("b")]) as guard:
        guard.start()
        before = guard.until_running("a", "b")
        guard.kill()
        assert all(map(lives, before.values()))
        guard.start()
        assert guard.until_running("a", "b") == before
        assert all(one["adopted"] for one in guard.workers().values())
        assert guard.state()["chains_count"] == 0
        os.kill(before["a"], signal.SIGKILL)
        guard.until_recovered()
        after = guard.until_running("a", "b")
        assert not set(before.values()) & set(after.values())
        assert environ_of(after["a"])["PROCGUARD_TASKS"] == '["s0"]'
        assert guard.stop() == 0
        assert not any(map(lives, after.values()))


@pytest.mark.release
def test_tasks_of_a_worker_removed_from_the_config_are_reassigned_only_after_it_has_exited(
    tmp_path: Path,
) -> None:
    """The removed worker keeps its tasks while it runs. They then go to the next worker that starts."""
    a, b = worker("a", tasks=["s0"]), worker("b", tasks=["s1"])
    with Guard(tmp_path, [a, b], graceful=False) as guard:
        guard.start()
        pids = guard.until_running("a", "b")
        guard.kill()
        guard.write([a])
        guard.start()
        assert guard.until_running("a") == {"a": pids["a"]}
        assert guard.ask("tasks")["workers"]["b"] == ["s1"], "b keeps its task while it runs"
        assert guard.stop() == 0
        os.kill(pids["b"], signal.SIGKILL)
        guard.until(lambda: not lives(pids["b"]), "b is gone")
        guard.start()
        assert json.loads(environ_of(guard.until_running("a")["a"])["PROCGUARD_TASKS"]) == ["s0", "s1"]


@pytest.mark.release
def test_a_worker_that_crashed_while_no_guard_was_running_is_restarted_by_the_next_guard(
    tmp_path: Path,
) -> None:
    with Guard(tmp_path, [worker("a"), worker("b")], recovery=NO_STOP_ALL) as guard:
        guard.start()
        before = guard.until_running("a", "b")
        guard.kill()
        os.kill(before["a"], signal.SIGKILL)
        guard.start()
        after = guard.until_running("a", "b")
        assert after["b"] == before["b"]
        assert after["a"] != before["a"]


@pytest.mark.release
def test_killing_the_guard_kills_only_the_workers_configured_to_die_with_it(tmp_path: Path) -> None:
    workers = [worker("a", on_supervisor_death="kill"), worker("b")]
    with Guard(tmp_path, workers) as guard:
        guard.start()
        pids = guard.until_running("a", "b")
        guard.kill()
        guard.until(lambda: not lives(pids["a"]), "a dies with its guard")
        assert lives(pids["b"])


IGNORES_SIGTERM = """
import signal, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
open("ignoring", "w")
time.sleep(1000)
"""


def test_sigterm_to_the_guard_stops_workers_gracefully_and_a_second_sigterm_kills_the_rest(
    tmp_path: Path,
) -> None:
    workers = [
        worker("a"),
        worker("b", python(IGNORES_SIGTERM), stop_timeout=1000, working_dir=str(tmp_path)),
    ]
    with Guard(tmp_path, workers) as guard:
        guard.start()
        pids = guard.until_running("a", "b")
        guard.until((tmp_path / "ignoring").exists, "b ignores SIGTERM")
        guard.signal(signal.SIGTERM)
        guard.until(lambda: not lives(pids["a"]), "a exits")
        assert guard.lives
        assert lives(pids["b"])
        assert guard.snapshot()["guard"]["state"] == "stopping"  # type: ignore[index]
        assert guard.stop() == 0
        assert not guard.processes()


@pytest.mark.release
def test_after_a_guard_is_killed_mid_shutdown_the_next_one_stops_old_workers_and_starts_new_ones(
    tmp_path: Path,
) -> None:
    workers = [worker("a"), worker("b", python(IGNORES_SIGTERM), stop_timeout=2, working_dir=str(tmp_path))]
    with Guard(tmp_path, workers) as guard:
        guard.start()
        before = guard.until_running("a", "b")
        guard.until((tmp_path / "ignoring").exists, "b ignores SIGTERM")
        guard.signal(signal.SIGTERM)
        guard.until(lambda: not lives(before["a"]), "a exits")
        guard.kill()
        guard.start()
        after = guard.until_running("a", "b")
        assert not set(before.values()) & set(after.values())
        assert not lives(before["b"])
        assert guard.state()["chains_count"] == 0, "no recovery has run"


@pytest.mark.release
def test_worker_that_ignores_sigterm_is_killed_after_stop_timeout(tmp_path: Path) -> None:
    with Guard(
        tmp_path, [worker("a", python(IGNORES_SIGTERM), stop_timeout=0.2, working_dir=str(tmp_path))]
    ) as guard:
        guard.start()
        pid = guard.until_running("a")["a"]
        guard.until((tmp_path / "ignoring").exists, "the worker ignores SIGTERM")
        assert guard.cli_json("stop", "a") == {"a": True}
        assert not lives(pid)
        assert guard.states() == {"a": "stopped"}
        assert guard.cli_json("stop", "a") == {"a": True}, "stop is idempotent"
        assert guard.cli_json("start", "a") == {"a": True}
        guard.until_running("a")


@pytest.mark.release
def test_a_manually_stopped_worker_stays_stopped_after_a_peer_failure_and_a_guard_crash(
    tmp_path: Path,
) -> None:
    with Guard(tmp_path, [worker("a"), worker("b")]) as guard:
        guard.start()
        pids = guard.until_running("a", "b")
        guard.ask("stop", ids=["a"], force=False)
        os.kill(pids["b"], signal.SIGKILL)
        guard.until_recovered()
        guard.until_running("b")
        assert guard.states()["a"] == "stopped"
        guard.kill()
        guard.start()
        guard.until_running("b")
        assert guard.states()["a"] == "stopped"


def test_guard_exits_with_1_and_logs_the_reason_when_a_worker_exceeds_its_restart_limit(
    tmp_path: Path,
) -> None:
    crashes = worker("a", python("raise SystemExit(3)"), max_restarts=2)
    with Guard(tmp_path, [crashes, worker("b")]) as guard:
        guard.start()
        assert guard.wait() == 1
        assert "a failed again" in guard.printed
        assert "failed again after 2 restarts within 300 s (max_restarts)" in guard.printed
        assert not guard.processes()
        assert guard.state()["gave_up"]["exit_code"] == 1


@pytest.mark.release
def test_without_stop_all_a_crash_loop_backs_off_and_affects_no_other_worker(tmp_path: Path) -> None:
    crashes = worker("a", python("raise SystemExit(3)"), max_restarts=3)
    with Guard(tmp_path, [crashes, worker("b")], recovery=NO_STOP_ALL) as guard:
        guard.start()
        b = guard.until_running("b")["b"]
        guard.until(lambda: guard.states().get("a") == "exhausted", "a reaches its restart limit")
        shown = guard.workers()
        assert "failed again after 3 restarts" in " ".join(shown["a"]["reasons"])
        starts = [event["at"] for event in guard.events("started", "a")]
        assert len(starts) == 4
        assert starts[2] - starts[1] >= 0.03, "the second restart waits"
        assert shown["b"]["pid"] == b
        assert guard.stop() == 0


def test_guard_exits_with_0_when_every_worker_has_finished(tmp_path: Path) -> None:
    with Guard(tmp_path, [worker("a", "true"), worker("b", "true")]) as guard:
        guard.start()
        assert guard.wait() == 0
        assert "every worker has finished" in guard.printed


@pytest.mark.release
def test_a_worker_that_finished_before_a_guard_crash_still_counts_as_finished_afterward(
    tmp_path: Path,
) -> None:
    """The restarted guard does not rerun it, and exits with 0 once the remaining worker finishes."""
    waits = "import os, time\nwhile not os.path.exists('go'): time.sleep(0.01)"
    workers = [
        worker("short", ["sh", "-c", "echo ran >> runs"], working_dir=str(tmp_path)),
        worker("long", python(waits), working_dir=str(tmp_path)),
    ]
    with Guard(tmp_path, workers, recovery=NO_STOP_ALL) as guard:
        guard.start()
        guard.until_running("long")
        guard.until(lambda: guard.state()["workers"]["short"]["left_out"], "short has finished")
        guard.kill()
        guard.start()
        guard.until_running("long")
        (tmp_path / "go").touch()
        assert guard.wait() == 0
        assert "every worker has finished" in guard.printed
    assert (tmp_path / "runs").read_text() == "ran\n"


@pytest.mark.release
def test_a_finished_worker_is_not_rerun_if_the_guard_was_killed_before_removing_its_process_record(tmp_path):
    waits = "echo ran >> $0.runs; until [ -e $0.go ]; do sleep 0.01; done"
    workers = [
        worker(name, ["sh", "-c", waits, name], working_dir=str(tmp_path)) for name in ("short", "long")
    ]
    with Guard(tmp_path, workers, recovery=NO_STOP_ALL) as guard:
        guard.start()
        guard.until_running("short", "long")
        [record] = (guard.data_directory / "processes").glob("short*.json")
        content = record.read_bytes()
        (tmp_path / "short.go").touch()
        guard.until(lambda: guard.state()["workers"]["short"]["left_out"], "short has finished")
        guard.kill()
        record.write_bytes(content)
        guard.start()
        guard.until_running("long")
        (tmp_path / "long.go").touch()
        assert guard.wait() == 0
        assert "every worker has finished" in guard.printed
    assert (tmp_path / "short.runs").read_text() == "ran\n"


@pytest.mark.release
@pytest.mark.parametrize("auto_recovery", [True, False])
def test_guard_exits_with_1_when_a_worker_cannot_start(tmp_path: Path, auto_recovery: bool) -> None:
    script = tmp_path / "script"
    script.write_text("#!/no/such/interpreter\n")
    script.chmod(0o755)
    recovery = {**NO_STOP_ALL, "enable_auto_recovery": auto_recovery, "max_recovery_attempts": 1}
    with Guard(tmp_path, [worker("a", [str(script)]), worker("b", "true")], recovery=recovery) as guard:
        guard.start()
        assert guard.wait() == 1
        assert "a not restarted: could not be started" in guard.printed
        assert "failed permanently: a" in guard.printed
        assert "Traceback" not in guard.printed


@pytest.mark.release
def test_with_auto_recovery_disabled_a_worker_is_not_rerun_even_if_its_restart_policy_is_always(
    tmp_path: Path,
) -> None:
    entry = worker("a", "true", restart="always")
    with Guard(tmp_path, [entry], recovery={"enable_auto_recovery": False}) as guard:
        guard.start()
        assert guard.wait() == 0


@pytest.mark.release
def test_guard_exits_with_1_when_a_worker_whose_restart_policy_is_never_fails(tmp_path: Path) -> None:
    with Guard(
        tmp_path, [worker("a", "false", restart="never"), worker("b", "true")], recovery=NO_STOP_ALL
    ) as guard:
        guard.start()
        assert guard.wait() == 1
        assert "failed permanently: a" in guard.printed


@pytest.mark.release
def test_a_worker_whose_restart_policy_is_always_is_rerun_after_a_clean_exit_without_its_peers(
    tmp_path: Path,
) -> None:
    counts = "open('runs', 'a').write('x\\n')"
    entry = worker("a", python(counts), restart="always", working_dir=str(tmp_path), max_restarts=1000)
    with Guard(tmp_path, [entry, worker("b")]) as guard:
        guard.start()
        b = guard.until_running("b")["b"]
        guard.until(lambda: len(lines(tmp_path / "runs")) >= 3, "a has run three times")
        assert guard.pids()["b"] == b


@pytest.mark.release
def test_workers_start_in_dependency_order_both_initially_and_after_a_failure(tmp_path: Path) -> None:
    workers = [worker("a", depends_on=["b"]), worker("b", depends_on=["c"]), worker("c")]
    with Guard(tmp_path, workers) as guard:
        guard.start()
        pids = guard.until_running("a", "b", "c")
        os.kill(pids["a"], signal.SIGKILL)
        guard.until_recovered()
        assert [event["worker_id"] for event in guard.events("started")] == ["c", "b", "a"] * 2


READY_LATE = """
import os, socket, time
while not os.path.exists("go"): time.sleep(0.01)
s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); s.connect(os.environ["NOTIFY_SOCKET"])
s.send(b"READY=1")
time.sleep(1000)
"""


@pytest.mark.release
def test_a_worker_starts_only_after_the_worker_it_depends_on_reports_readiness(tmp_path: Path) -> None:
    workers = [
        worker("a", python(READY_LATE), worker_type="notify", working_dir=str(tmp_path)),
        worker("b", depends_on=["a"]),
    ]
    with Guard(tmp_path, workers) as guard:
        guard.start()
        guard.until(lambda: guard.pids().get("a"), "a has started")
        guard.until(lambda: guard.workers()["a"]["health"] == "starting", "a is not ready")
        assert not guard.events("started", "b")
        assert guard.workers()["b"]["reasons"] == ["waiting for a to become ready"]
        (tmp_path / "go").touch()
        guard.until_running("a", "b")


@pytest.mark.release
def test_a_second_guard_on_the_same_state_file_exits_with_1_and_leaves_the_workers_running(
    tmp_path: Path,
) -> None:
    with Guard(tmp_path, [worker("a")]) as guard:
        guard.start()
        pids = guard.until_running("a")
        second = guard.run_another()
        assert second.returncode == 1
        assert f"in use by another guard (pid {guard.pid})" in second.stderr
        assert "Traceback" not in second.stderr
        assert guard.until_running("a") == pids


@pytest.mark.release
def test_leftover_child_processes_are_killed_before_their_worker_restarts(tmp_path: Path) -> None:
    forks = (
        "import os, subprocess, sys, time\n"
        "p = subprocess.Popen(['sleep', '1000'], start_new_session=True)\n"
        "open('left', 'a').write(f'{p.pid}\\n')\n"
        "time.sleep(1000) if os.path.exists('again') else sys.exit(3)\n"
    )
    with Guard(tmp_path, [worker("a", python(forks), working_dir=str(tmp_path), max_restarts=100)]) as guard:
        guard.start()
        guard.until(lambda: len(lines(tmp_path / "left")) >= 2, "the worker has restarted")
        (tmp_path / "again").touch()
        guard.until_running("a")

        def only_the_newest_child_is_alive() -> bool:
            *gone, last = map(int, lines(tmp_path / "left"))
            return lives(last) and not any(map(lives, gone))

        guard.until(only_the_newest_child_is_alive, "the orphans of earlier runs are gone")


@pytest.mark.release
def test_a_worker_that_floods_stdout_does_not_block_the_restart_of_another_worker(tmp_path: Path) -> None:
    floods = "import sys, time\nwhile True: sys.stdout.write(('x' * 99 + '\\n') * 200); time.sleep(0.001)"
    rotation = {"max_bytes": 1 << 20, "backups": 1}
    with Guard(
        tmp_path, [worker("a", python(floods), log_rotation=rotation), worker("b")], recovery=NO_STOP_ALL
    ) as guard:
        guard.start()
        pids = guard.until_running("a", "b")
        log = guard.log("a")
        guard.until(log.with_name(log.name + ".1").exists, "the log is rotated")
        os.kill(pids["b"], signal.SIGKILL)
        guard.until_recovered()
        assert guard.until_running("a", "b")["a"] == pids["a"]


def test_a_corrupt_state_file_is_renamed_and_running_workers_are_still_adopted(tmp_path: Path) -> None:
    with Guard(tmp_path, [worker("a", tasks=["s0"])]) as guard:
        guard.start()
        pids = guard.until_running("a")
        guard.kill()
        guard.state_file.write_text("{")
        guard.start()
        assert guard.until_running("a") == pids
        # The guard shows an adopted worker before it has created its tasks again.
        until(lambda: guard.ask("tasks")["workers"] == {"a": ["s0"]}, "the task of the adopted worker")
        assert "broken-1" in guard.printed
        assert guard.state_file.with_name("state.json.broken-1").read_text() == "{"


@pytest.mark.release
def test_guard_exits_with_1_and_leaves_the_state_file_intact_if_a_newer_version_wrote_it(
    tmp_path: Path,
) -> None:
    with Guard(tmp_path, [worker("a")]) as guard:
        guard.state_file.write_text('{"version": 999}')
        guard.start()
        assert guard.wait() == 1
        assert "newer ProcGuard" in guard.printed
        assert "Traceback" not in guard.printed
        assert guard.state_file.read_text() == '{"version": 999}'


@pytest.mark.release
def test_two_guards_with_state_files_in_one_directory_keep_workers_tasks_and_logs_separate(
    tmp_path: Path,
) -> None:
    """The state files are ``job.1`` and ``job.2``, and both guards have a worker with the same ID."""
    with Guard(tmp_path / "x", []) as one, Guard(tmp_path / "y", []) as other:
        for guard, name in ((one, "job.1"), (other, "job.2")):
            guard.state_file = tmp_path / name
            guard.write([worker("a", ["sh", "-c", f"echo {name}; sleep 1000"], tasks=[name])])
        one.start()
        first = one.until_running("a")
        other.start()
        second = other.until_running("a")
        assert first["a"] != second["a"], "the other guard's worker is not adopted"
        for guard, pids in ((one, first), (other, second)):
            name = guard.state_file.name
            environ = environ_of(pids["a"])
            assert json.loads(environ["PROCGUARD_TASKS"]) == [name]
            tasks = Path(environ["PROCGUARD_TASKS_FILE"])
            assert tasks.parent.parent == guard.data_directory
            assert [task["task_id"] for task in json.loads(tasks.read_text())] == [name]
            guard.until(partial(lines, guard.log("a")), "the worker has written its log")
            assert lines(guard.log("a")) == [name]
            [record] = (guard.data_directory / "processes").iterdir()
            assert json.loads(record.read_text())["pid"] == pids["a"]
        assert one.stop() == 0
        assert lives(second["a"]), "stopping one guard does not affect the other's worker"
        assert other.stop() == 0


@pytest.mark.release
def test_an_unrelated_process_that_reuses_a_dead_workers_pid_is_neither_adopted_nor_killed(
    tmp_path: Path,
) -> None:
    with Guard(tmp_path, [worker("a")]) as guard, Guard(tmp_path / "other", [worker("x")]) as other:
        guard.start()
        pid = guard.until_running("a")["a"]
        guard.kill()
        os.kill(pid, signal.SIGKILL)
        guard.until(lambda: not lives(pid), "a is gone")
        other.start()
        unrelated_pid = other.until_running("x")["x"]
        [record] = list((guard.data_directory / "processes").iterdir())
        content = json.loads(record.read_text())
        record.write_text(json.dumps({**content, "pid": unrelated_pid}))
        guard.start()
        assert guard.until_running("a")["a"] not in (pid, unrelated_pid)
        assert guard.stop() == 0
        assert lives(unrelated_pid)


@pytest.mark.release
def test_a_guard_started_with_closed_standard_streams_reopens_them_on_dev_null(tmp_path: Path) -> None:
    with Guard(tmp_path, [worker("a")]) as guard:
        guard.start(at=["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh"])
        pids = guard.until_running("a")
        os.kill(pids["a"], signal.SIGKILL)
        guard.until_recovered()
        where = {os.readlink(f"/proc/{guard.pid}/fd/{descriptor}") for descriptor in (0, 1, 2)}
        assert where == {"/dev/null"}
        assert guard.stop() == 0


@pytest.mark.release
def test_guard_logs_once_that_the_lock_file_for_its_state_was_deleted(tmp_path: Path) -> None:
    with Guard(tmp_path, [worker("a")]) as guard:
        # A short systemd watchdog interval makes the guard check its lock file more often.
        guard.environ = {"NOTIFY_SOCKET": "/nowhere", "WATCHDOG_USEC": "300000"}
        guard.start()
        guard.until_running("a")
        guard.state_file.with_name("state.json.lock").unlink()
        guard.until(lambda: f"`kill {guard.pid}`" in guard.printed, "the removal is logged")
        assert guard.stop() == 0
        assert guard.printed.count("was removed") == 1


@pytest.mark.release
def test_guard_raises_its_open_file_limit_but_not_that_of_its_workers(tmp_path: Path) -> None:
    with Guard(tmp_path, [worker("a")]) as guard:
        guard.start(at=["sh", "-c", 'ulimit -Sn 200; exec "$@"', "sh"])
        worker_pid = guard.until_running("a")["a"]
        own, workers = [resource.prlimit(pid, resource.RLIMIT_NOFILE)[0] for pid in (guard.pid, worker_pid)]
        assert own > workers == 200


@pytest.mark.release
def test_guard_sends_ready_watchdog_and_stopping_notifications_to_systemd(tmp_path: Path) -> None:
    path = tmp_path / "systemd.sock"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(path))
        systemd.settimeout(60)
        with Guard(tmp_path, [worker("a")]) as guard:
            guard.environ = {"NOTIFY_SOCKET": str(path), "WATCHDOG_USEC": "300000"}
            guard.start()
            assert _next_message(systemd).startswith(b"READY=1\n")
            assert [systemd.recv(4096) for _ in range(3)] == [b"WATCHDOG=1"] * 3
            pid = guard.until_running("a")["a"]
            assert environ_of(pid)["NOTIFY_SOCKET"] != str(path), "workers do not get the guard's socket"
            assert guard.stop() == 0
            assert _next_message(systemd).startswith(b"STOPPING=1\n")


def _next_message(systemd: socket.socket) -> bytes:
    """Return the next message that is not a watchdog ping."""
    for _ in range(1000):
        if (message := systemd.recv(4096)) != b"WATCHDOG=1":
            return message
    pytest.fail("the guard sent only watchdog pings")


def test_neither_sighup_under_nohup_nor_sigusr2_stops_the_guard(tmp_path: Path) -> None:
    with Guard(tmp_path, [worker("a")]) as guard:
        guard.start(at=["nohup"])
        pids = guard.until_running("a")
        guard.signal(signal.SIGHUP)
        guard.signal(signal.SIGUSR2)
        assert guard.until_running("a") == pids
        assert guard.stop() == 0
        assert "received SIGTERM" in guard.printed


@pytest.mark.release
def test_signals_that_the_guard_ignores_are_not_ignored_in_its_workers(tmp_path: Path) -> None:
    with Guard(tmp_path, [worker("a", stop_signal="SIGINT", stop_timeout=1000)]) as guard:
        guard.start(at=["sh", "-c", 'trap "" INT QUIT HUP; exec "$@"', "sh"])
        pid = guard.until_running("a")["a"]
        ignored = next(line for line in lines(Path(f"/proc/{pid}/status")) if line.startswith("SigIgn"))
        # Check only valid signals: glibc reserves two signal numbers for itself.
        known = sum(1 << (number - 1) for number in signal.valid_signals())
        assert int(ignored.split()[1], 16) & known == 0
        guard.signal(signal.SIGINT)
        assert guard.ask("stop", ids=["a"], force=False) == {"a": True}
        assert guard.workers()["a"]["last_exit"]["kind"] == "operator"
        assert guard.stop() == 0


@pytest.mark.release
def test_sigint_stops_the_guard_gracefully(tmp_path: Path) -> None:
    with Guard(tmp_path, [worker("a")]) as guard:
        guard.start()
        guard.until_running("a")
        guard.signal(signal.SIGINT)
        assert guard.wait() == 0
        assert "SIGINT" in guard.printed
        assert not guard.processes()


@pytest.mark.release
def test_an_adopted_worker_that_already_reported_readiness_is_healthy_without_reporting_again(
    tmp_path: Path,
) -> None:
    ready = NOTIFIES.replace("WATCHDOG=1", "STATUS=x")
    entry = worker("a", python(ready), worker_type="notify", start_period=0.5)
    with Guard(tmp_path, [entry, worker("b", depends_on=["a"])], recovery=NO_STOP_ALL) as guard:
        guard.start()
        pids = guard.until_running("a", "b")
        guard.until(lambda: guard.workers()["a"]["health"] == "healthy", "it is ready")
        guard.kill()
        os.kill(pids["b"], signal.SIGKILL)
        guard.start()
        guard.until(
            lambda: guard.snapshot() and guard.workers()["a"]["health"] != "starting",
            "start_period has expired",
        )
        assert guard.until_running("a", "b")["a"] == pids["a"]
        assert guard.workers()["a"]["health"] == "healthy"
