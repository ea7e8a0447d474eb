"""The agent (``procguard-worker``) that runs one worker on a remote machine, tested as a real process.

The agent registers with the guard (ProcGuard's process supervisor), executes its commands, and uploads the
worker's output. The tests replace the guard with a fake HTTP server.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from procguard.guard.remote.messages import CommandVerb, EventKind
from procguard.process.exits import ExitKind, StopReason, WorkerState
from tests.guard.processes import kill, lives
from tests.harness.waiting import until
from tests.remote_agent.conftest import Launch
from tests.remote_agent.fake_guard import FakeGuard

pytestmark = pytest.mark.slow

COUNT_COMMAND = f"{sys.executable} -u count.py"
"""A command that prints consecutively numbered lines."""


@pytest.fixture(autouse=True)
def count_script(tmp_path: Path) -> None:
    """Write the script that ``COUNT_COMMAND`` runs."""
    (tmp_path / "count.py").write_text(
        "import itertools, os, time\n"
        "variables = [os.environ.get(name) for name in ('PROCGUARD_TASKS', 'COLOR', 'REPLICA_ID')]\n"
        "print('tasks', *variables)\n"
        "for number in itertools.count():\n"
        "    print(f'{os.getpid()} {number:012}')\n"
        "    time.sleep(0.002)\n"
    )


def has_consecutive_numbers(log: bytes) -> bool:
    """Return whether the log has numbered lines and each process's lines count up without a gap."""
    expected: dict[bytes, int] = {}
    for line in log.splitlines()[:-1]:
        pid, _, number = line.partition(b" ")
        if pid != b"tasks":
            if int(number) != expected.get(pid, 0):
                return False
            expected[pid] = int(number) + 1
    return bool(expected)


@pytest.mark.core
def test_agent_executes_stop_start_and_signal_commands_and_uploads_the_workers_output(
    guard: FakeGuard, launch: Launch
) -> None:
    launcher = launch(guard, COUNT_COMMAND, "--env", "COLOR=blue")
    first = guard.event(EventKind.STARTED)
    until(lambda: b"tasks [] blue None" in guard.logs["stdout"], "the worker's first line")

    assert guard.command(CommandVerb.STOP, reason=StopReason.RECOVERY).ok
    assert guard.event(EventKind.ENDED).exit.kind is ExitKind.OPERATOR  # type: ignore[union-attr]
    tasks = ({"task_id": "shard-1", "payload": None},)
    # The agent must apply REPLICA_ID from the start command, but ignore arbitrary environment variables.
    # Otherwise, a guard could set PATH or LD_PRELOAD.
    sent = {"REPLICA_ID": "r7", "COLOR": "red"}
    assert guard.command(CommandVerb.START, tasks=tasks, environment=sent).ok
    second = guard.event(EventKind.STARTED, after=first.seq)
    until(lambda: b'tasks ["shard-1"] blue r7' in guard.logs["stdout"], "the worker prints its task")

    assert guard.command(CommandVerb.SIGNAL, signal=signal.SIGKILL).ok
    failed = guard.event(EventKind.FAILED)
    assert (failed.pid, failed.text, failed.hung) == (second.pid, "killed by SIGKILL", False)
    assert failed.report is not None and failed.report["status"] == "dead"
    third = guard.event(EventKind.STARTED, after=failed.seq)

    launcher.send_signal(signal.SIGTERM)
    assert launcher.wait(20) == 0
    assert third.pid is not None and not lives(third.pid)
    assert guard.event(EventKind.ENDED, after=third.seq)
    assert guard.heartbeats[-1].worker.state is WorkerState.STOPPED
    until(lambda: has_consecutive_numbers(bytes(guard.logs["stdout"])), "the worker's output")


def test_agent_restarts_a_worker_killed_during_a_guard_outage_and_loses_no_events_or_output(
    guard: FakeGuard, launch: Launch
) -> None:
    """When the guard later restarts, the agent registers again without restarting the worker."""
    launch(guard, COUNT_COMMAND)
    started = guard.event(EventKind.STARTED)
    guard.close()
    assert started.pid is not None
    kill(started.pid)
    guard.start()
    failed = guard.event(EventKind.FAILED)
    again = guard.event(EventKind.STARTED, after=failed.seq)
    guard.restart()
    until(lambda: guard.registrations, "the registration at another guard")
    until(lambda: guard.heartbeats[-1].epoch == guard.epoch, "a heartbeat")
    assert guard.heartbeats[-1].worker.pid == again.pid
    until(lambda: guard.logs["stdout"], "output")
    assert guard.command(CommandVerb.STOP).ok
    until(lambda: has_consecutive_numbers(bytes(guard.logs["stdout"])), "the worker's output")


def test_agent_restarted_after_sigkill_resumes_supervising_its_still_running_worker(
    guard: FakeGuard, launch: Launch
) -> None:
    launcher = launch(guard, COUNT_COMMAND)
    started = guard.event(EventKind.STARTED)
    until(lambda: guard.logs["stdout"], "output")
    launcher.kill()
    launcher.wait()
    asked = guard.ask(CommandVerb.STOP)
    launch(guard, COUNT_COMMAND)
    adopted = guard.event(EventKind.STARTED, after=started.seq)
    assert adopted.adopted and adopted.pid == started.pid
    assert until(lambda: guard.results.get(asked), "the result of the queued stop").ok
    one, other = guard.registrations
    assert one.launcher_id == other.launcher_id
    until(lambda: has_consecutive_numbers(bytes(guard.logs["stdout"])), "the worker's output")


@pytest.mark.release
def test_second_agent_for_the_same_worker_exits_with_an_error_that_names_the_first_agents_pid(
    guard: FakeGuard, launch: Launch
) -> None:
    first = launch(guard, COUNT_COMMAND)
    guard.event(EventKind.STARTED)
    second = launch(guard, COUNT_COMMAND)
    _, message = second.communicate(timeout=20)
    assert second.returncode == 2
    assert f"(pid {first.pid})" in message


@pytest.mark.release
def test_agent_stops_its_worker_and_exits_if_another_agent_has_registered_its_worker_id(
    launch: Launch,
) -> None:
    guard = FakeGuard(timeout_s=0.3)
    try:
        launcher = launch(guard, COUNT_COMMAND)
        pid = guard.event(EventKind.STARTED).pid
        guard.refusal = 409, "worker_id = 'w0' is in use: its launcher runs on far (pid 7)"
        guard.restart()
        _, message = launcher.communicate(timeout=30)
    finally:
        guard.close()
    assert launcher.returncode == 2
    assert "runs elsewhere" in message
    assert pid is not None and not lives(pid)


@pytest.mark.release
def test_agent_exits_without_starting_its_worker_if_the_guard_rejects_its_worker_id_or_api_token(
    guard: FakeGuard, launch: Launch, tmp_path: Path
) -> None:
    guard.refusal = 409, "worker_id = 'w0' is in use: its launcher runs on far (pid 7)"
    taken = launch(guard, COUNT_COMMAND)
    _, message = taken.communicate(timeout=20)
    assert (taken.returncode, "its launcher runs on far" in message) == (2, True)
    guard.refusal, guard.token = None, "right"
    wrong = launch(guard, COUNT_COMMAND, "--token", "wrong")
    _, message = wrong.communicate(timeout=20)
    assert (wrong.returncode, "PROCGUARD_TOKEN" in message) == (2, True)
    assert not list(tmp_path.glob("logs/w0.log"))


@pytest.mark.release
def test_agent_restarted_after_a_crash_does_not_rerun_a_worker_that_had_exited_successfully(
    guard: FakeGuard, launch: Launch
) -> None:
    """The worker runs again only when the guard sends a start command."""
    launcher = launch(guard, "true")
    ended = guard.event(EventKind.ENDED)
    assert ended.exit is not None and ended.exit.kind is ExitKind.CLEAN
    launcher.kill()
    launcher.wait()
    launch(guard, "true")
    until(lambda: len(guard.registrations) == 2, "the second registration")
    assert guard.command(CommandVerb.START).ok
    assert guard.event(EventKind.ENDED, after=ended.seq)
    assert sum(event.kind is EventKind.STARTED for event in guard.events) == 2


@pytest.mark.release
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "Missing option '--command'"),
        ({"COMMAND": "no-such-program"}, "starts with no-such-program, which is not found in PATH"),
        ({"COMMAND": "python x.py", "PATH": "bin"}, "which is not found in PATH = 'bin'; use python3"),
        ({"COMMAND": "true", "WORKING_DIR": "nowhere"}, "does not exist"),
        ({"COMMAND": "true", "MANAGER_URL": "ftp://x"}, "not a valid URL"),
        ({"COMMAND": "true", "WORKER_ID": "a/b"}, "1 to 128"),
    ],
)
def test_agent_with_missing_or_invalid_options_prints_an_error_and_exits_with_code_2(
    tmp_path: Path, options: dict[str, str], message: str
) -> None:
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "python3").symlink_to("/bin/true")
    launcher = subprocess.run(
        [sys.executable, "-m", "procguard.worker_launcher"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[2]), "WORKER_ID": "w0", **options},
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert (launcher.returncode, launcher.stdout) == (2, "")
    assert message in launcher.stderr
    assert "Traceback" not in launcher.stderr
