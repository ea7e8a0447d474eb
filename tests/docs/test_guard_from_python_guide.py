"""Runs the scripts of docs/guides/guard.md, which use the guard as a Python library.

The guard is ProcGuard's supervisor of worker processes. A task is a named work item that is assigned to a
worker.
"""

from __future__ import annotations

import subprocess
import sys

from procguard.core import StateManager
from tests.docs.pages import code_blocks
from tests.harness.waiting import LONG_DEADLINE_S

GUARD_SCRIPT, COMPONENTS_SCRIPT = (
    block for block in code_blocks("docs/guides/guard.md", "python") if "from procguard" in block
)


def run(script, directory):
    subprocess.run([sys.executable, "-c", script], cwd=directory, timeout=LONG_DEADLINE_S, check=True)


def test_the_script_that_embeds_the_guard_runs_the_configured_worker_and_exits_with_0(tmp_path):
    (tmp_path / "guard.yaml").write_text("workers: [{worker_id: worker, command: touch done}]")
    run(GUARD_SCRIPT, tmp_path)
    assert (tmp_path / "done").exists()


def test_the_task_script_passes_a_task_to_the_worker_and_records_it_as_completed(tmp_path):
    run(COMPONENTS_SCRIPT, tmp_path)
    assert (tmp_path / "processes" / "logs" / "worker.log").read_text() == "shard-0\n"
    assert StateManager(tmp_path / "state.json").tasks()["shard-0"]["state"] == "completed"
