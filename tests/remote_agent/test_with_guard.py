"""End-to-end test of a guard (ProcGuard's process supervisor) with local and remote workers.

All processes are real. The remote worker is run by an agent that connects to the guard over HTTP.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from procguard.process.spawn import environment_of
from tests.cli.guards import Guard, python, worker
from tests.harness.ports import reserve_ports
from tests.remote_agent.conftest import Launch

pytestmark = pytest.mark.slow

REMOTE = "w0"
"""The ID of the remote worker."""
PRINT_TASKS = "import os, time; print('has', os.environ['PROCGUARD_TASKS'], flush=True); time.sleep(1000)"


class Manager(NamedTuple):
    """The guard's address, in the form that the ``launch`` fixture expects."""

    url: str


def test_crash_recovery_and_cli_commands_work_for_a_remote_worker_as_for_a_local_one(
    tmp_path: Path, launch: Launch
) -> None:
    """A local crash restarts the remote worker, and a remote crash restarts the local workers.

    The remote worker also takes over the crashed local worker's task (its assigned work item). The
    ``status``, ``logs``, ``restart`` and ``stop`` commands all work on the remote worker.
    """
    port = reserve_ports()
    local_workers = [
        worker("local", python(PRINT_TASKS), tasks=["shard-0"]),
        worker("bystander", python(PRINT_TASKS), takes_tasks=False),
    ]
    sections = {
        "web": {"enabled": True, "port": port},
        "monitoring": {"zombie_detection": False},
        "recovery": {"task_reassignment": True},
    }
    with Guard(tmp_path / "manager", local_workers, **sections) as guard:
        guard.start()
        first = guard.until_running("local", "bystander")
        (tmp_path / "works.py").write_text(PRINT_TASKS)
        launch(Manager(f"http://127.0.0.1:{port}"), "python3 works.py", "--no-zombie-detection")
        first |= guard.until(
            lambda: REMOTE in guard.states() and guard.until_running(REMOTE), "the remote worker runs"
        )
        assert REMOTE in guard.cli("status").stdout

        os.kill(first["local"], signal.SIGKILL)
        guard.until_recovered()
        second = guard.until_running("bystander", REMOTE)
        assert not set(second.values()) & set(first.values()), (
            "recovery must restart local and remote workers"
        )
        guard.until(lambda: 'has ["shard-0"]' in guard.cli("logs", REMOTE).stdout, "the task has moved")

        assert guard.cli("restart", REMOTE).returncode == 0
        third = guard.until_running(REMOTE)
        assert third[REMOTE] != second[REMOTE]
        os.kill(third[REMOTE], signal.SIGKILL)
        guard.until_recovered(2)
        assert guard.until_running("bystander")["bystander"] != second["bystander"], (
            "a remote failure must also restart local workers"
        )
        assert guard.cli("stop", REMOTE).returncode == 0
        assert guard.states()[REMOTE] == "stopped"


@pytest.mark.release
def test_lines_that_local_and_remote_python_workers_do_not_flush_reach_their_logs(
    tmp_path, launch, monkeypatch
):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    port, program = reserve_ports(), "import time; print('waiting for work'); time.sleep(1000)"
    sections = {"web": {"enabled": True, "port": port}, "monitoring": {"zombie_detection": False}}
    (tmp_path / "quiet.py").write_text(program)
    command = [sys.executable, str(tmp_path / "quiet.py")]
    with Guard(tmp_path / "manager", [worker("local", command)], **sections) as guard:
        guard.start()
        guard.until_running("local")
        launch(Manager(f"http://127.0.0.1:{port}"), "python3 quiet.py", "--no-zombie-detection")
        guard.until(
            lambda: all("waiting for work" in guard.cli("logs", name).stdout for name in ("local", REMOTE)),
            "both logs have the line",
        )


@pytest.mark.release
def test_the_inherited_and_the_configured_environment_can_restore_buffering():
    buffered = {"PYTHONUNBUFFERED": ""}
    assert environment_of(buffered, {}, {}, "token").items() >= buffered.items()
    assert environment_of({}, buffered, {}, "token").items() >= buffered.items()
