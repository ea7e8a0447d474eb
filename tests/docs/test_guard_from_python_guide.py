"""Runs the scripts of docs/guides/guard-from-python.md."""

from __future__ import annotations

import subprocess
import sys

from procguard.core import StateManager
from tests.docs.pages import code_blocks

DEADLINE_S = 90
GUARD_SCRIPT, COMPONENTS_SCRIPT = code_blocks("docs/guides/guard-from-python.md", "python")


def run(script, directory):
    subprocess.run([sys.executable, "-c", script], cwd=directory, timeout=DEADLINE_S, check=True)


def test_embedded_guard_runs_its_worker_and_exits_with_0(tmp_path):
    (tmp_path / "guard.yaml").write_text("workers: [{worker_id: worker, command: touch done}]")
    run(GUARD_SCRIPT, tmp_path)
    assert (tmp_path / "done").exists()


def test_task_is_passed_to_the_worker_and_saved_as_completed(tmp_path):
    run(COMPONENTS_SCRIPT, tmp_path)
    assert (tmp_path / "processes" / "logs" / "worker.log").read_text() == "shard-0\n"
    assert StateManager(tmp_path / "state.json").tasks()["shard-0"]["state"] == "completed"
