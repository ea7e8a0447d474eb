"""Recovery from a worker failure when the guard (ProcGuard's process supervisor) is killed midway.

The guard and the workers are real processes. Tasks are work items that are assigned to workers.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from procguard.config.worker import WorkerConfig
from procguard.guard.recovery.handler import FailureHandler
from procguard.guard.recovery.state import StateManager
from procguard.process.manager import ProcessManager
from tests.harness.waiting import DEADLINE_S, until

CONFIGS = {
    name: WorkerConfig(worker_id=name, command=("sleep", "1000"), tasks=(f"t{name}",)) for name in "abc"
}
FIRST_GUARD = """
import os, signal, sys
from pathlib import Path
from procguard.process.manager import ProcessManager
from procguard.guard.recovery.handler import FailureHandler
from procguard.guard.recovery.state import StateManager
from tests.guard.recovery.test_handler_processes import CONFIGS, SETTINGS

class Dying(StateManager):
    left = None
    def _write(self, content, durable):
        self.kill_point()
        super()._write(content, durable)
        self.kill_point()
    def kill_point(self):
        if self.left is not None:
            self.left -= 1
            if self.left < 0:
                os.kill(os.getpid(), signal.SIGKILL)

directory = Path(sys.argv[1])
state, manager = Dying(directory / "state.json"), ProcessManager(directory)
for name, config in CONFIGS.items():
    manager.register_worker_config(name, config)
failures = FailureHandler(state, manager, SETTINGS, worker_config=CONFIGS.get)
failures.resume(CONFIGS)
state.left = int(sys.argv[2])
manager.kill_worker("a", signal.SIGKILL)
failures.handle_failure(["a"])
"""
SETTINGS = {"task_reassignment": True}


def tasks_of_process(pid: int) -> list[str]:
    """Return the tasks in a running process's environment."""
    variables = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    found = [line for line in variables if line.startswith(b"PROCGUARD_TASKS=")]
    task_ids = json.loads(found[0].partition(b"=")[2])
    assert isinstance(task_ids, list)
    return task_ids


def worker_pids(directory: Path) -> dict[str, list[int]]:
    """Return the PIDs of each running worker, identified by its task file in ``directory``."""
    found: dict[str, list[int]] = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal():
            try:
                words = (entry / "environ").read_bytes()
            except OSError:
                continue
            for name in CONFIGS:
                if f"PROCGUARD_TASKS_FILE={directory}/state.json.d/tasks/{name}.json\0".encode() in words:
                    found.setdefault(name, []).append(int(entry.name))
    return found


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    """Yield a directory, and afterward kill the workers that a failed test left running."""
    yield tmp_path
    for pids in worker_pids(tmp_path).values():
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


@pytest.mark.subset("3")
@pytest.mark.parametrize("kill_point_index", [1, 3, 4, 5])
def test_new_guard_completes_the_task_reassignment_that_a_killed_guard_began(
    directory: Path, kill_point_index: int
) -> None:
    """The first guard sends itself SIGKILL just before or after a state file write, chosen by the parameter.

    After the new guard resumes, each healthy worker runs exactly once and each task has exactly one owner.
    """
    code = [sys.executable, "-c", FIRST_GUARD, str(directory), str(kill_point_index)]
    guard = subprocess.run(
        code, timeout=DEADLINE_S, check=False, env={**os.environ, "PYTHONPATH": ":".join(sys.path)}
    )
    assert guard.returncode == -9
    state = StateManager(directory / "state.json")
    state.lock()
    with ProcessManager(directory) as manager:
        for name, config in CONFIGS.items():
            manager.register_worker_config(name, config)
        manager.adopt()
        failures = FailureHandler(state, manager, SETTINGS, worker_config=CONFIGS.get)
        failures.resume(CONFIGS)
        assert not failures.in_progress
        living = worker_pids(directory)
        assert {name: len(pids) for name, pids in living.items()} == {"b": 1, "c": 1}
        held = [task for pids in living.values() for task in tasks_of_process(pids[0])]
        assert sorted(held) == ["ta", "tb", "tc"]
        assert state.get_worker_state("a")["left_out"] == "its tasks were reassigned to b"
    state.close()
    until(lambda: worker_pids(directory) == {}, "the workers exit")
