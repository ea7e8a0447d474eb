"""Local and remote workers under one guard, all as real processes."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import NamedTuple

from tests.cli.guards import Guard, python, worker
from tests.launcher.conftest import Launch
from tests.lighthouse.running import free_ports

FAR = "w0"
"""The ID of the remote worker."""
WORKS = "import os, time; print('has', os.environ['PROCGUARD_TASKS'], flush=True); time.sleep(1000)"


class Manager(NamedTuple):
    """The guard's address, in the form that the ``launch`` fixture expects."""

    url: str


def test_remote_worker_is_supervised_like_a_local_worker(tmp_path: Path, launch: Launch) -> None:
    port = free_ports()
    near = [
        worker("near", python(WORKS), tasks=["shard-0"]),
        worker("beside", python(WORKS), takes_tasks=False),
    ]
    sections = {
        "web": {"enabled": True, "port": port},
        "monitoring": {"zombie_detection": False},
        "recovery": {"task_reassignment": True},
    }
    with Guard(tmp_path / "manager", near, **sections) as guard:
        guard.start()
        first = guard.until_running("near", "beside")
        (tmp_path / "works.py").write_text(WORKS)
        launch(Manager(f"http://127.0.0.1:{port}"), "python3 works.py", "--no-zombie-detection")
        first |= guard.until(
            lambda: FAR in guard.states() and guard.until_running(FAR), "the remote one runs"
        )
        assert FAR in guard.cli("status").stdout

        os.kill(first["near"], signal.SIGKILL)
        guard.until_recovered()
        second = guard.until_running("beside", FAR)
        assert not set(second.values()) & set(first.values()), "all were stopped for it, there and here"
        guard.until(lambda: 'has ["shard-0"]' in guard.cli("logs", FAR).stdout, "the task has moved")

        assert guard.cli("restart", FAR).returncode == 0
        third = guard.until_running(FAR)
        assert third[FAR] != second[FAR]
        os.kill(third[FAR], signal.SIGKILL)
        guard.until_recovered(2)
        assert guard.until_running("beside")["beside"] != second["beside"], "nor is its death one of its own"
        assert guard.cli("stop", FAR).returncode == 0
        assert guard.states()[FAR] == "stopped"
