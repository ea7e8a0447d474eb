"""``ProcessManager``, which starts, stops and cleans up after worker processes, tested with real processes.

A run is one execution of a worker, from its start to its exit. An orphan is a descendant of a worker that
keeps running after its parent has exited. The host program is the program that uses the ``ProcessManager``.
"""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import threading
import warnings
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from procguard.errors import StateError, UsageError
from procguard.process import lifecycle
from procguard.process.manager import (
    ExitKind,
    ProcessManager,
    StopReason,
    WorkerEvent,
    WorkerStarted,
    WorkerState,
    WorkerUnkillable,
)
from procguard.process.spawn import MainProcess
from procguard.system import proc
from procguard.wire.guard_messages import LISTENER_TAG
from tests.guard.processes import (
    IGNORES_TERM,
    SLEEP_FOREVER,
    EventRecorder,
    live_pids_of,
    lives,
    pids_in,
    python,
)
from tests.harness.leaks import Leaks
from tests.harness.waiting import until


def pid_of(manager: ProcessManager, worker_id: str = "w0") -> int:
    pid = manager.get_worker_status(worker_id).pid
    assert pid is not None
    return pid


def wait_for_output(manager: ProcessManager, text: str, worker_id: str = "w0") -> None:
    until(lambda: text.encode() in manager.tail(worker_id, stream="stdout"), f"{text!r} from {worker_id}")


# --- starts and exits ---


def test_exit_description_includes_the_exception_from_stderr_of_the_current_run_only(
    manager: ProcessManager, event_recorder: EventRecorder
) -> None:
    program = python("import sys; raise ValueError(sys.argv[1]) if sys.argv[1:] else sys.exit(1)")
    manager.register_worker_config("w0", {"command": [*program, "x"]})
    manager.start_worker("w0")
    assert event_recorder.end_of("w0").text == "exit code 1: ValueError: x"
    manager.register_worker_config("w0", {"command": program})
    manager.start_worker("w0")
    assert event_recorder.end_of("w0").text == "exit code 1", "the previous run's stderr must be ignored"


def test_killed_worker_is_reported_and_starting_it_again_creates_a_new_process(
    manager: ProcessManager, event_recorder: EventRecorder
) -> None:
    manager.register_worker_config("w0", {"command": "sleep 1000"})
    assert manager.start_worker("w0")
    assert manager.start_worker("w0")
    first = pid_of(manager)
    os.kill(first, signal.SIGKILL)
    exit_ = event_recorder.end_of("w0")
    assert (exit_.kind, exit_.signal, exit_.text) == (ExitKind.SIGNAL, "SIGKILL", "killed by SIGKILL")
    assert manager.start_worker("w0")
    status = manager.get_worker_status("w0")
    assert status["pid"] != first
    assert (status["state"], status["restarts"], status.last_exit) == (WorkerState.RUNNING, 1, exit_)
    assert dict(status)["adopted"] is False
    assert event_recorder.starts_of("w0") == 2


@pytest.mark.parametrize(
    ("command", "kind", "state"),
    [("true", ExitKind.CLEAN, WorkerState.FINISHED), ("sh -c 'exit 3'", ExitKind.ERROR, WorkerState.FAILED)],
)
def test_worker_is_finished_after_exit_code_0_and_failed_after_a_nonzero_exit_code(
    manager: ProcessManager, event_recorder: EventRecorder, command: str, kind: ExitKind, state: WorkerState
) -> None:
    manager.register_worker_config("w0", {"command": command})
    manager.start_worker("w0")
    assert event_recorder.end_of("w0").kind is kind
    until(lambda: manager.get_worker_status("w0").state is state, "the final state")
    assert manager.get_worker_status("w0").pid is None


def test_reason_passed_to_stop_worker_appears_in_the_exit_event(
    manager: ProcessManager, event_recorder: EventRecorder
) -> None:
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER})
    manager.start_worker("w0")
    pid = pid_of(manager)
    assert manager.stop_worker("w0", reason=StopReason.WATCHDOG, because="no heartbeat for 10.0 s")
    assert not lives(pid)
    exit_ = event_recorder.end_of("w0")
    assert (exit_.kind, exit_.text) == (ExitKind.WATCHDOG, "hung: no heartbeat for 10.0 s")
    assert manager.stop_worker("w0")


def test_stop_escalates_to_sigkill_if_the_worker_ignores_sigterm(
    manager: ProcessManager, event_recorder: EventRecorder
) -> None:
    manager.register_worker_config("w0", {"command": IGNORES_TERM, "stop_timeout": 0.2})
    manager.start_worker("w0")
    wait_for_output(manager, "deaf")
    pid = pid_of(manager)
    assert manager.stop_worker("w0")
    assert not lives(pid)
    exit_ = event_recorder.end_of("w0")
    assert (exit_.kind, exit_.signal) == (ExitKind.OPERATOR, "SIGKILL")


def test_forced_stop_does_not_wait_for_stop_timeout(manager: ProcessManager) -> None:
    manager.register_worker_config("w0", {"command": IGNORES_TERM, "stop_timeout": 1000})
    manager.start_worker("w0")
    wait_for_output(manager, "deaf")
    waiting = threading.Thread(target=manager.stop_worker, args=("w0",))
    waiting.start()
    until(lambda: manager.get_worker_status("w0").state is WorkerState.STOPPING, "the first stop")
    assert manager.stop_worker("w0", force=True)
    waiting.join()


def test_worker_suspended_by_sigstop_is_stopped_without_waiting_for_stop_timeout(
    manager: ProcessManager,
) -> None:
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER, "stop_timeout": 1000})
    manager.start_worker("w0")
    assert manager.kill_worker("w0", "STOP")
    assert manager.stop_worker("w0")


def test_kill_worker_sends_the_given_signal_and_the_exit_event_names_it(
    manager: ProcessManager, event_recorder: EventRecorder
) -> None:
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER})
    assert not manager.kill_worker("w0", 9)
    manager.start_worker("w0")
    assert manager.kill_worker("w0", "SIGUSR1")
    assert event_recorder.end_of("w0").text == "killed by SIGUSR1"
    with pytest.raises(UsageError, match="signal: 'SIGNONE'"):
        manager.kill_worker("w0", "SIGNONE")


def test_stop_all_workers_stops_forty_workers(manager: ProcessManager) -> None:
    ids = [f"w{number}" for number in range(40)]
    for worker_id in ids:
        manager.register_worker_config(worker_id, {"command": SLEEP_FOREVER})
        assert manager.start_worker(worker_id)
    pids = [pid_of(manager, worker_id) for worker_id in ids]
    assert manager.stop_all_workers(reason=StopReason.RECOVERY) == dict.fromkeys(ids, True)
    assert not any(map(lives, pids))


def test_restart_healthy_workers_skips_crashed_and_manually_stopped_workers(
    manager: ProcessManager, event_recorder: EventRecorder
) -> None:
    for worker_id in ("runs", "crashed", "by_hand", "never", "failed"):
        manager.register_worker_config(worker_id, {"command": SLEEP_FOREVER})
    for worker_id in ("runs", "crashed", "by_hand", "failed"):
        manager.start_worker(worker_id)
    manager.stop_worker("by_hand")
    manager.kill_worker("crashed", 9)
    event_recorder.end_of("crashed")
    manager.stop_all_workers()
    assert manager.restart_healthy_workers(exclude_ids=["failed"]) == {"runs": True}
    before = pid_of(manager, "runs")
    assert manager.restart_healthy_workers() == {"runs": True, "failed": True}
    assert pid_of(manager, "runs") != before
    assert manager.restart_worker("never")


def test_delayed_start_happens_after_the_delay_unless_stop_worker_cancels_it(
    manager: ProcessManager, event_recorder: EventRecorder
) -> None:
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER})
    assert manager.start_worker("w0", delay_s=1000)
    status = manager.get_worker_status("w0")
    assert status.state is WorkerState.WAITING
    assert status.next_start_at is not None
    assert manager.stop_worker("w0")
    assert manager.get_worker_status("w0").state is WorkerState.STOPPED
    assert manager.start_worker("w0", delay_s=0.01)
    until(lambda: event_recorder.starts_of("w0"), "the delayed start")
    with pytest.raises(UsageError, match="delay_s"):
        manager.start_worker("w0", delay_s=float("nan"))


@pytest.mark.parametrize("seed", [1, 2])
def test_concurrent_starts_and_stops_never_run_two_processes_for_one_worker(
    manager: ProcessManager, seed: int
) -> None:
    print(f"seed {seed}")
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER})
    seen: list[tuple[int, list[int]]] = []

    def record_live_pids(event: WorkerEvent) -> None:
        if isinstance(event, WorkerStarted):
            seen.append((event.pid, live_pids_of(manager, "w0")))

    def start_and_stop_randomly(number: int) -> None:
        rng = random.Random(seed * 100 + number)
        for _ in range(8):
            if rng.random() < 0.5:
                assert manager.start_worker("w0")
            else:
                assert manager.stop_worker("w0", force=rng.random() < 0.5)

    manager.subscribe(record_live_pids)
    threads = [threading.Thread(target=start_and_stop_randomly, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive()
    assert seen
    assert all(living == [pid] for pid, living in seen), seen
    assert manager.stop_worker("w0")


def test_worker_that_survives_sigkill_is_reported_as_unkillable_and_does_not_block_stop(
    manager: ProcessManager, event_recorder: EventRecorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER})
    manager.start_worker("w0")
    # Simulate a worker in uninterruptible sleep, where SIGKILL has no effect.
    with monkeypatch.context() as patch:
        patch.setattr(lifecycle, "KILL_WAIT_S", 0.05)
        patch.setattr(MainProcess, "kill_group", lambda child: None)
        assert not manager.stop_worker("w0", force=True)
        assert not manager.start_worker("w0")
    status = manager.get_worker_status("w0")
    assert (status.state, status.pid) == (WorkerState.UNKILLABLE, pid_of(manager))
    assert any(isinstance(event, WorkerUnkillable) for event in event_recorder.events)
    os.kill(pid_of(manager), signal.SIGKILL)
    assert event_recorder.end_of("w0").kind is ExitKind.OPERATOR
    assert manager.start_worker("w0")


IGNORES_SIGCHLD = """
import signal, sys, time
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
from procguard.process.manager import ProcessManager, WorkerEnded
with ProcessManager() as manager:
    ends = []
    manager.subscribe(lambda event: ends.append(event) if isinstance(event, WorkerEnded) else None)
    manager.register_worker_config("w0", {"command": ["sh", "-c", "exit 3"]})
    manager.start_worker("w0")
    while not ends:
        time.sleep(0.005)
    assert manager.start_worker("w0")
    print(ends[0].exit.kind.value)
"""


def test_exits_are_detected_when_sigchld_is_ignored() -> None:
    ran = subprocess.run(
        [sys.executable, "-c", IGNORES_SIGCHLD], stdout=subprocess.PIPE, text=True, timeout=60, check=True
    )
    # If SIGCHLD is ignored, older kernels discard a child's exit status.
    assert ran.stdout.strip() in ("error", "unknown")


def test_using_the_manager_from_a_forked_child_raises_usage_error(manager: ProcessManager) -> None:
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER})
    manager.start_worker("w0")
    with warnings.catch_warnings():
        # Python warns about fork() in a multithreaded process, which this test does on purpose.
        warnings.simplefilter("ignore", DeprecationWarning)
        child = os.fork()
    if child == 0:
        try:
            manager.stop_worker("w0")
        except UsageError as error:
            os._exit(3 if "forked" in str(error) else 4)
        os._exit(5)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 3
    assert lives(pid_of(manager))


def test_new_configuration_of_a_running_worker_takes_effect_only_at_its_next_start(
    manager: ProcessManager,
) -> None:
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER})
    manager.start_worker("w0")
    before = manager.get_worker_status("w0")
    manager.register_worker_config(
        "w0", {"command": "sleep 999", "log_file": f"{manager.state_dir}/other.log"}
    )
    assert manager.get_worker_status("w0") == replace(before, outdated=True)
    assert manager.restart_worker("w0")
    assert manager.get_worker_status("w0").log_file == f"{manager.state_dir}/other.log"
    command = Path(f"/proc/{pid_of(manager)}/cmdline")
    until(lambda: b"999" in command.read_bytes(), "the other command")


# --- orphans ---


def test_descendant_that_holds_stdout_open_does_not_delay_the_exit_event(
    manager: ProcessManager, event_recorder: EventRecorder, tmp_path: Path
) -> None:
    pids = tmp_path / "pids"
    command = ["sh", "-c", f"setsid sleep 1000 & echo $! > {pids}; echo bye; exit 3"]
    manager.register_worker_config("w0", {"command": command})
    manager.start_worker("w0")
    assert event_recorder.end_of("w0").code == 3
    (child,) = pids_in(pids)
    assert manager.stop_worker("w0")
    assert not lives(child)
    assert manager.tail("w0", stream="stdout") == b"bye\n"


ESCAPES = {
    "new process group": "set -m; sleep 1000 & echo $! >> {pids}",
    "new session": "setsid sleep 1000 & echo $! >> {pids}",
    "double fork": "setsid sh -c 'sleep 1000 & echo $! >> {pids}'",
    "cleared environment": "env -i sleep 1000 & echo $! >> {pids}",
}


@pytest.mark.parametrize("escape", ESCAPES)
def test_orphans_of_a_crashed_worker_are_killed_before_the_worker_restarts(
    manager: ProcessManager, event_recorder: EventRecorder, tmp_path: Path, escape: str
) -> None:
    """Orphans are found despite a new process group or session, a double fork or a cleared environment."""
    pids = tmp_path / "pids"
    script = ESCAPES[escape].format(pids=pids) + "; echo ready; sleep 1000"
    manager.register_worker_config("w0", {"command": ["sh", "-c", script]})
    manager.start_worker("w0")
    wait_for_output(manager, "ready")
    (child,) = pids_in(pids)
    os.kill(pid_of(manager), signal.SIGKILL)
    event_recorder.end_of("w0")
    assert manager.start_worker("w0")
    assert not lives(child)


@pytest.mark.parametrize("crash", [False, True])
def test_monitor_process_of_a_worker_is_not_killed_as_an_orphan_and_close_waits_for_it(
    manager: ProcessManager,
    event_recorder: EventRecorder,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    crash: bool,
) -> None:
    """The monitor process is a child of the worker that must outlive the worker to report its exit."""
    caplog.set_level("INFO")
    marker = tmp_path / "marker"
    listener = f"echo ready; while kill -0 $0; do sleep 0.01; done; sleep 0.3; echo dead > {marker}"
    environment = f"PROCGUARD_START=$PROCGUARD_START:{LISTENER_TAG}"
    script = f"{environment} setsid sh -c '{listener}' $$ & exec sleep 1000"
    manager.register_worker_config("w0", {"command": ["sh", "-c", script]})
    manager.start_worker("w0")
    wait_for_output(manager, "ready")
    if crash:
        os.kill(pid_of(manager), signal.SIGKILL)
        event_recorder.end_of("w0")
        assert manager.start_worker("w0")
        assert not marker.exists(), "a restart must not wait for the listener"
        wait_for_output(manager, "ready")
    manager.close()
    assert marker.exists(), "close must wait for the listener, because the guard may be a container's PID 1"
    assert "behind" not in caplog.text


def test_process_left_behind_by_a_daemonizing_worker_is_terminated_with_a_warning(
    manager: ProcessManager, event_recorder: EventRecorder, caplog: pytest.LogCaptureFixture
) -> None:
    manager.register_worker_config("w0", {"command": ["sh", "-c", "setsid sleep 1000 & exit 0"]})
    manager.start_worker("w0")
    assert event_recorder.end_of("w0").kind is ExitKind.CLEAN
    assert manager.stop_worker("w0")
    assert "w0 left 1 process behind; it was terminated (a worker must run in the foreground)" in caplog.text


USES_FORK_SERVER = """
import multiprocessing, os, signal
from multiprocessing import forkserver

child = multiprocessing.get_context("forkserver").Process(target=int)
child.start()
child.join()
os.kill(forkserver._forkserver._forkserver_pid, signal.SIGSTOP)  # like a server that is slow to exit
print("server", forkserver._forkserver._forkserver_pid, flush=True)
os._exit(0)
"""


def test_a_fork_server_that_outlives_its_script_is_terminated_without_a_warning(
    manager, event_recorder, caplog
):
    manager.register_worker_config("w0", {"command": [sys.executable, "-c", USES_FORK_SERVER]})
    manager.start_worker("w0")
    assert event_recorder.end_of("w0").kind is ExitKind.CLEAN
    assert manager.stop_worker("w0")
    server = int(Path(manager.get_worker_status("w0").log_file).read_text().split()[-1])
    assert (stat := proc.find_stat(server)) is None or stat.ended
    assert "behind" not in caplog.text


# A process whose main thread has exited looks like any other process in the middle of its exit.
LEAVES_AN_EXITING_CHILD = """
import ctypes, os, threading, time

if (child := os.fork()) == 0:
    threading.Thread(target=time.sleep, args=(1000,)).start()
    ctypes.CDLL(None).pthread_exit(None)
while open(f"/proc/{child}/cmdline").read():
    time.sleep(0.01)
"""


def test_an_orphan_that_is_already_exiting_causes_no_warning(manager, event_recorder, caplog):
    manager.register_worker_config("w0", {"command": [sys.executable, "-c", LEAVES_AN_EXITING_CHILD]})
    manager.start_worker("w0")
    assert event_recorder.end_of("w0").kind is ExitKind.CLEAN
    assert manager.stop_worker("w0")
    assert "behind" not in caplog.text


def test_child_of_a_shell_wrapper_gets_the_stop_signal_and_time_to_exit(
    manager: ProcessManager, tmp_path: Path
) -> None:
    program = "trap 'sleep 0.2; echo saved; exit 0' TERM; echo ready; while :; do sleep 0.02; done"
    script = f'sh -c "{program}"; true'
    manager.register_worker_config("w0", {"command": ["sh", "-c", script]})
    manager.start_worker("w0")
    wait_for_output(manager, "ready")
    assert manager.stop_worker("w0")
    assert b"saved" in manager.tail("w0", stream="stdout")


def test_child_of_a_worker_that_ignores_the_stop_signal_is_killed_after_stop_timeout(
    manager: ProcessManager, tmp_path: Path
) -> None:
    pids = tmp_path / "pids"
    script = f"sh -c \"trap '' TERM; echo \\$\\$ > {pids}; while :; do sleep 0.05; done\"; true"
    manager.register_worker_config("w0", {"command": ["sh", "-c", script], "stop_timeout": 0.3})
    manager.start_worker("w0")
    (child,) = pids_in(pids)
    assert manager.stop_worker("w0")
    assert not lives(child)


def test_children_of_the_host_program_that_are_not_workers_are_not_reaped_or_killed(
    manager: ProcessManager, event_recorder: EventRecorder
) -> None:
    command = ["sh", "-c", "exit 7"]
    mine = [subprocess.Popen(command, start_new_session=own) for own in (False, True)]
    living = subprocess.Popen(["sleep", "1000"], start_new_session=True)
    for child in mine:
        until(lambda pid=child.pid: not lives(pid), "a zombie")  # type: ignore[misc]
    manager.register_worker_config("w0", {"command": "true"})
    manager.start_worker("w0")
    event_recorder.end_of("w0")
    assert manager.stop_worker("w0")
    assert manager._context.loop.call_soon(manager._sweeper.reap)
    assert manager.stop_worker("w0")
    survived = lives(living.pid)
    living.kill()
    assert [child.wait(5) for child in (*mine, living)] == [7, 7, -signal.SIGKILL]
    assert survived


def test_exited_orphan_is_reaped(manager: ProcessManager, tmp_path: Path) -> None:
    pids = tmp_path / "pids"
    script = f"setsid sh -c 'sleep 0.01 & echo $! > {pids}'; sleep 1000"
    manager.register_worker_config("w0", {"command": ["sh", "-c", script]})
    manager.start_worker("w0")
    (orphan,) = pids_in(pids)

    def is_reaped() -> bool:
        manager._context.loop.call_soon(manager._sweeper.reap)
        return proc.find_stat(orphan) is None

    until(is_reaped, "the zombie reaped")


# --- worker environment ---


def test_worker_gets_its_merged_environment_working_directory_and_log_files(
    manager: ProcessManager, event_recorder: EventRecorder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", "the guard's own")
    monkeypatch.setenv("PROCGUARD_TOKEN", "the-guards-own-token")
    monkeypatch.setenv("A", "inherited")
    monkeypatch.setenv("B", "inherited")
    monkeypatch.setenv("PROCGUARD_START", "above")
    script = "echo $A $B $C ${NOTIFY_SOCKET-none}${PROCGUARD_TOKEN} $PROCGUARD_START; pwd; echo wrong >&2"
    manager.register_worker_config(
        "w0",
        {
            "command": ["sh", "-c", script],
            "working_dir": str(tmp_path),
            "env": {"B": "config", "C": "config"},
        },
    )
    manager.start_worker("w0", environment={"C": "start"})
    event_recorder.end_of("w0")
    words, directory = manager.tail("w0", stream="stdout").decode().splitlines()
    assert words.split()[:4] == ["inherited", "config", "start", "none"]
    assert words.split()[4].startswith("above:")
    assert directory == str(tmp_path)
    assert manager.tail("w0") == b"wrong\n"
    status = manager.get_worker_status("w0")
    assert status.log_file == str(tmp_path / "state/logs/w0.log")
    assert status.error_file == str(tmp_path / "state/logs/w0.err")


def test_worker_inherits_no_file_descriptors_except_stdin_stdout_and_stderr(
    manager: ProcessManager, event_recorder: EventRecorder
) -> None:
    read, write = os.pipe()
    os.set_inheritable(write, True)
    try:
        code = (
            "import os; fds = map(int, os.listdir('/proc/self/fd')); "
            "print(sorted(fd for fd in fds if os.path.exists(f'/proc/self/fd/{fd}')))"
        )
        manager.register_worker_config("w0", {"command": python(code)})
        manager.start_worker("w0")
        event_recorder.end_of("w0")
        assert manager.tail("w0", stream="stdout") == b"[0, 1, 2]\n"
    finally:
        os.close(read)
        os.close(write)


def test_pid_file_exists_only_while_the_worker_runs(manager: ProcessManager, tmp_path: Path) -> None:
    pid_file = tmp_path / "w0.pid"
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER, "pid_file": str(pid_file)})
    manager.start_worker("w0")
    assert pid_file.read_text() == f"{pid_of(manager)}\n"
    manager.stop_worker("w0")
    assert not pid_file.exists()
    assert list(tmp_path.glob("*.tmp")) == []


def test_tail_returns_only_the_output_of_the_latest_run(
    manager: ProcessManager, event_recorder: EventRecorder
) -> None:
    manager.register_worker_config("w0", {"command": ["sh", "-c", "echo $RUN >&2"]})
    for run in ("one", "two"):
        manager.start_worker("w0", environment={"RUN": run})
        event_recorder.end_of("w0")
    assert manager.tail("w0") == b"two\n"
    assert manager.tail("w0", 2) == b"o\n"


# --- errors ---


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"command": "no-such-program"}, "w0: command: 'no-such-program': not found in PATH="),
        ({"command": "./no-such-program"}, "w0: command: './no-such-program': no such file"),
        ({"command": "{tmp}/plain"}, "chmod"),
        ({"command": "{tmp}/no_interpreter"}, "interpreter .* not found"),
        ({"command": "{tmp}/nothing"}, "#!/bin/sh"),
        ({"command": "true", "working_dir": "{tmp}/missing"}, "/missing' is not a directory"),
        ({"command": "true", "pid_file": "{tmp}/missing/pid"}, "w0: pid_file: .* cannot be written"),
        ({"command": "true", "pid_file": "{tmp}"}, "w0: pid_file: .*it is a directory"),
        ({"command": "true", "log_file": "{tmp}/plain/log"}, "w0: log_file: .* cannot be written"),
        ({"command": "true", "log_file": "{tmp}"}, "w0: log_file: .* cannot be written"),
    ],
)
def test_start_with_an_unusable_command_or_path_raises_an_error_that_names_the_cause(
    manager: ProcessManager,
    event_recorder: EventRecorder,
    tmp_path: Path,
    config: dict[str, Any],
    message: str,
) -> None:
    (tmp_path / "plain").write_text("#!/bin/sh\n")
    for name, content in [("no_interpreter", "#!/no/such/thing\n"), ("nothing", "")]:
        (tmp_path / name).write_text(content or "\x7fnothing")
        (tmp_path / name).chmod(0o755)
    here = {
        key: value.format(tmp=tmp_path) if isinstance(value, str) else value for key, value in config.items()
    }
    manager.register_worker_config("w0", here)
    with pytest.raises(UsageError, match=message):
        manager.start_worker("w0")
    assert manager.get_worker_status("w0").state is WorkerState.FAILED
    assert not list((tmp_path / "state/processes").iterdir())
    assert manager.start_worker("w0", delay_s=0.001)
    assert event_recorder.end_of("w0").kind is ExitKind.ERROR


@pytest.mark.parametrize(
    ("command", "path"),
    [("./script", None), ("bin/../script", None), ("script", "{tmp}"), ("script", "/nowhere:.")],
)
def test_start_reports_a_missing_shebang_interpreter_for_a_relative_script_or_one_on_path(
    manager: ProcessManager, tmp_path: Path, command: str, path: str | None
) -> None:
    """The script is looked up with the worker's working directory and PATH, not the host program's."""
    (tmp_path / "bin").mkdir()
    (tmp_path / "script").write_text("#!/no/such/thing\n")
    (tmp_path / "script").chmod(0o755)
    env = {} if path is None else {"PATH": path.format(tmp=tmp_path)}
    manager.register_worker_config("w0", {"command": command, "working_dir": str(tmp_path), "env": env})
    with pytest.raises(UsageError, match=r"interpreter .* not found"):
        manager.start_worker("w0")


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({}, "w0: command is missing"),
        ({"command": ["true", "a\0b"]}, "NUL"),
        ({"command": "true", "comand": 1}, "w0: comand = 1 is not a key of a worker; did you mean command"),
        ({"command": "true", "max_restarts": "many"}, "w0: max_restarts = 'many' must be an integer"),
        ({"command": "true", "stop_signal": "SIGNONE"}, "w0: stop_signal = 'SIGNONE'"),
        ({"command": "true", "worker_id": "w1"}, "w0: .*worker_id = 'w1'"),
    ],
)
def test_invalid_configuration_is_rejected(
    manager: ProcessManager, config: dict[str, Any], message: str
) -> None:
    with pytest.raises(UsageError, match=message):
        manager.register_worker_config("w0", config)
    assert manager.statuses() == {}


def test_unknown_worker_id_is_rejected(manager: ProcessManager) -> None:
    manager.register_worker_config("w0", {"command": "true"})
    with pytest.raises(UsageError, match=r"'w1' is not registered.*w0"):
        manager.start_worker("w1")


def test_running_worker_cannot_be_unregistered(manager: ProcessManager) -> None:
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER})
    manager.start_worker("w0")
    with pytest.raises(UsageError, match="stop it before"):
        manager.unregister_worker("w0")
    manager.stop_worker("w0")
    manager.unregister_worker("w0")
    assert manager.statuses() == {}


def test_calling_stop_worker_from_an_event_callback_raises_usage_error(
    manager: ProcessManager, event_recorder: EventRecorder
) -> None:
    message: list[str] = []

    def stop_from_callback(event: WorkerEvent) -> None:
        try:
            manager.stop_worker("w0")
        except UsageError as error:
            message.append(str(error))
            raise

    manager.subscribe(stop_from_callback)
    manager.register_worker_config("w0", {"command": "true"})
    manager.start_worker("w0")
    event_recorder.end_of("w0")
    until(lambda: message, "the subscriber's error")
    assert "another thread" in message[0]


def test_unusable_state_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StateError, match="process records"):
        ProcessManager(tmp_path / "file" / "state")


# --- close ---


def test_close_stops_all_workers_and_is_idempotent() -> None:
    manager = ProcessManager()
    directory = manager.state_dir
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER})
    manager.start_worker("w0")
    pid = pid_of(manager)
    manager.close()
    manager.close()
    assert not lives(pid)
    assert not directory.exists()
    with pytest.raises(UsageError, match="closed"):
        manager.start_worker("w0")


def test_closing_an_unused_manager_leaves_no_thread() -> None:
    leaks = Leaks()
    ProcessManager().close()
    assert not leaks.threads()
