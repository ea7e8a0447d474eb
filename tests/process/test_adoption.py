"""What happens to running workers when their guard exits or is killed, tested with real processes.

The guard is the process that supervises workers, and it keeps a record file for each. A new guard adopts the
running workers of the previous guard. The reaper is a helper process that kills workers when their guard
dies.
"""

from __future__ import annotations

import errno
import json
import os
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from procguard.process.manager import ExitKind, ProcessManager, WorkerState
from procguard.system import proc
from tests.guard.processes import SLEEP_FOREVER, EventRecorder, kill, live_pids_of, lives, pids_in
from tests.harness.process import REPOSITORY
from tests.harness.waiting import until

pytestmark = pytest.mark.slow

GUARD = """
import json, sys, time
from procguard.process.manager import ProcessManager
manager = ProcessManager(sys.argv[1])
for worker_id, config in json.loads(sys.argv[2]).items():
    manager.register_worker_config(worker_id, config)
    manager.start_worker(worker_id)
print(*(status.pid for status in manager.statuses().values()), flush=True)
time.sleep(1000)
"""


@contextmanager
def guard(state: Path, **workers: dict[str, Any]) -> Iterator[tuple[subprocess.Popen[str], list[int]]]:
    """Run a guard in a subprocess, yield it with its workers' PIDs, and kill it on exit."""
    process = subprocess.Popen(
        [sys.executable, "-c", GUARD, str(state), json.dumps(workers)],
        cwd=REPOSITORY,
        stdout=subprocess.PIPE,
        text=True,
    )
    with process:
        try:
            assert process.stdout is not None
            yield process, [int(pid) for pid in process.stdout.readline().split()]
        finally:
            process.kill()


def killed_guard(state: Path, **workers: dict[str, Any]) -> list[int]:
    """Start a guard, kill it with SIGKILL, and return the PIDs of its workers."""
    with guard(state, **workers) as (process, pids):
        assert pids
        process.kill()
    return pids


@pytest.mark.core
def test_running_workers_are_adopted_and_not_started_twice(
    manager: ProcessManager, event_recorder: EventRecorder, tmp_path: Path
) -> None:
    config = {"command": SLEEP_FOREVER, "pid_file": str(tmp_path / "pid")}
    (pid,) = killed_guard(manager.state_dir, w0=config)
    assert lives(pid)
    manager.register_worker_config("w0", config)
    assert manager.adopt() == ["w0"]
    assert manager.adopt() == []
    status = manager.get_worker_status("w0")
    assert (status.pid, status.state, status.adopted) == (pid, WorkerState.RUNNING, True)
    assert status.started_at is not None
    assert manager.start_worker("w0")
    assert manager.get_worker_status("w0").pid == pid
    os.kill(pid, signal.SIGKILL)
    exit_ = event_recorder.end_of("w0")
    # Older kernels do not report the exit status of an adopted process.
    assert exit_.kind in (ExitKind.SIGNAL, ExitKind.UNKNOWN)
    assert manager.stop_worker("w0")
    assert not (tmp_path / "pid").exists()
    assert manager.start_worker("w0")
    assert manager.get_worker_status("w0").adopted is False


def test_adopted_worker_is_stopped_with_its_children(manager: ProcessManager, tmp_path: Path) -> None:
    pids = tmp_path / "pids"
    script = f"setsid sleep 1000 & echo $! >> {pids}; sleep 1000 & echo $! >> {pids}; wait"
    (pid,) = killed_guard(manager.state_dir, w0={"command": ["sh", "-c", script]})
    children = pids_in(pids, 2)
    manager.register_worker_config("w0", {"command": ["sh", "-c", script]})
    assert manager.adopt() == ["w0"]
    assert manager.stop_worker("w0")
    assert not any(map(lives, [pid, *children]))


def change_record(state: Path, **fields: Any) -> None:
    path = state / "processes" / "w0.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), **fields}))


def test_worker_whose_pid_was_not_recorded_yet_is_adopted(manager: ProcessManager) -> None:
    (pid,) = killed_guard(manager.state_dir, w0={"command": SLEEP_FOREVER})
    change_record(manager.state_dir, pid=None, start_ticks=None)
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER})
    assert manager.adopt() == ["w0"]
    assert manager.get_worker_status("w0").pid == pid
    record = json.loads((manager.state_dir / "processes" / "w0.json").read_text())
    assert record["pid"] == pid


@pytest.mark.release
def test_recorded_worker_that_is_no_longer_running_is_reported_as_an_unknown_exit(
    manager: ProcessManager, event_recorder: EventRecorder
) -> None:
    (pid,) = killed_guard(manager.state_dir, w0={"command": SLEEP_FOREVER})
    change_record(manager.state_dir, pid=None, start_ticks=None)
    kill(pid)
    until(lambda: not lives(pid), "the worker exits")
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER})
    assert manager.adopt() == []
    assert event_recorder.end_of("w0").kind is ExitKind.UNKNOWN
    assert manager.start_worker("w0")


@pytest.mark.parametrize("record_damage", ["removed", "broken", "newer"])
def test_worker_with_a_missing_or_invalid_record_is_adopted(
    manager: ProcessManager, record_damage: str
) -> None:
    (pid,) = killed_guard(manager.state_dir, w0={"command": SLEEP_FOREVER})
    path = manager.state_dir / "processes" / "w0.json"
    if record_damage == "removed":
        path.unlink()
    elif record_damage == "broken":
        path.write_text('{"version": 1, "worker_id": ')
    else:
        change_record(manager.state_dir, version=99)
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER})
    assert manager.adopt() == ["w0"]
    assert manager.get_worker_status("w0").pid == pid


def test_process_that_reuses_a_recorded_pid_is_not_adopted(
    manager: ProcessManager, event_recorder: EventRecorder
) -> None:
    (pid,) = killed_guard(manager.state_dir, w0={"command": SLEEP_FOREVER})
    kill(pid)
    until(lambda: not lives(pid), "the worker exits")
    change_record(manager.state_dir, pid=os.getpid(), start_ticks=1)
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER})
    assert manager.adopt() == []
    assert event_recorder.end_of("w0").kind is ExitKind.UNKNOWN
    until(lambda: manager.get_worker_status("w0").state is WorkerState.FAILED, "the failed state")


def test_record_from_an_earlier_boot_is_discarded(manager: ProcessManager) -> None:
    (pid,) = killed_guard(manager.state_dir, w0={"command": SLEEP_FOREVER})
    kill(pid)
    stat = proc.find_stat(os.getpid())
    assert stat is not None
    change_record(manager.state_dir, boot_id="another boot", pid=os.getpid(), start_ticks=stat.start_ticks)
    until(lambda: not lives(pid), "the worker exits")
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER})
    assert manager.adopt() == []
    assert manager.get_worker_status("w0").state is WorkerState.STOPPED
    assert not list((manager.state_dir / "processes").iterdir())


@pytest.mark.release
def test_a_new_guard_kills_the_leftover_children_of_a_worker_that_died_while_unsupervised(
    manager: ProcessManager, event_recorder: EventRecorder, tmp_path: Path
) -> None:
    pids = tmp_path / "pids"
    script = f"setsid sleep 1000 & echo $! >> {pids}; wait"
    (pid,) = killed_guard(manager.state_dir, w0={"command": ["sh", "-c", script]})
    (child,) = pids_in(pids)
    kill(pid)
    until(lambda: not lives(pid), "the worker exits")
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER})
    assert manager.adopt() == []
    assert event_recorder.end_of("w0").kind is ExitKind.UNKNOWN
    assert manager.start_worker("w0")
    assert not lives(child)


@pytest.mark.core
def test_closing_with_stop_false_leaves_the_worker_running_for_the_next_guard_to_adopt(
    tmp_path: Path,
) -> None:
    with ProcessManager(tmp_path) as first:
        first.register_worker_config("w0", {"command": SLEEP_FOREVER})
        first.start_worker("w0")
        pid = first.get_worker_status("w0").pid
        assert pid is not None
        first.close(stop=False)
    assert lives(pid)
    with ProcessManager(tmp_path) as second:
        second.register_worker_config("w0", {"command": SLEEP_FOREVER})
        assert second.adopt() == ["w0"]
    assert not lives(pid)
    os.waitpid(pid, 0)  # Reap the worker, which is a child of the test process.


@pytest.mark.release
def test_a_worker_and_its_children_are_killed_with_the_guard_if_configured(
    manager: ProcessManager, tmp_path: Path
) -> None:
    """Only the worker with ``on_supervisor_death="kill"`` is killed. The other worker keeps running."""
    pids = tmp_path / "pids"
    script = f"trap '' TERM; setsid sleep 1000 & echo $! >> {pids}; sleep 1000"
    killed, kept = killed_guard(
        manager.state_dir,
        killed={"command": ["sh", "-c", script], "on_supervisor_death": "kill"},
        kept={"command": SLEEP_FOREVER},
    )
    (child,) = pids_in(pids)
    until(lambda: not lives(killed) and not lives(child), "the reaper kills the worker and its child")
    assert lives(kept)
    manager.register_worker_config("kept", {"command": SLEEP_FOREVER})
    assert manager.adopt() == ["kept"]


def reapers() -> list[int]:
    """Return the PIDs of the reapers that are children of this process."""
    children = proc.children_of(os.getpid()) or []
    return [pid for pid in children if b"reaper_program.py" in (proc.read_entry(f"{pid}/cmdline") or b"")]


@pytest.mark.core
def test_a_reaper_that_cannot_be_watched_is_replaced_when_the_next_worker_starts(manager, monkeypatch):
    def fail(pid):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    for name in ("w0", "w1"):
        manager.register_worker_config(name, {"command": SLEEP_FOREVER, "on_supervisor_death": "kill"})
    with monkeypatch.context() as patch:
        patch.setattr("procguard.process.reaper.pidfd_open", fail)
        manager.start_worker("w0")
    assert not reapers()
    manager.start_worker("w1")
    (reaper,) = until(reapers, "the reaper")
    manager.close()
    assert not lives(reaper)


@pytest.mark.core
def test_killed_reaper_is_restarted_and_exits_when_the_manager_closes(manager: ProcessManager) -> None:
    manager.register_worker_config("w0", {"command": SLEEP_FOREVER, "on_supervisor_death": "kill"})
    manager.start_worker("w0")
    (first,) = until(reapers, "the reaper")
    kill(first)

    def replacement_reapers() -> list[int]:
        return [pid for pid in reapers() if pid != first]

    (second,) = until(replacement_reapers, "another reaper")
    manager.close(stop=False)
    assert not lives(second)
    with ProcessManager(manager.state_dir) as next_one:
        next_one.register_worker_config("w0", {"command": SLEEP_FOREVER})
        assert next_one.adopt() == ["w0"]
        pid = next_one.get_worker_status("w0").pid
        assert pid is not None
    os.waitpid(pid, 0)


RESTART_LOOP = """
import json, sys, threading
from procguard.process.manager import ProcessManager
manager = ProcessManager(sys.argv[1])
ids = sys.argv[2].split()
for worker_id in ids:
    manager.register_worker_config(worker_id, {"command": "sleep 1000", "stop_timeout": 1})
print("begin", flush=True)
def restart(worker_id):
    while True:
        manager.start_worker(worker_id)
        manager.stop_worker(worker_id, force=True)
for worker_id in ids:
    threading.Thread(target=restart, args=[worker_id]).start()
"""


@pytest.mark.release
@pytest.mark.parametrize("seed", range(8))
def test_killing_the_guard_at_any_moment_never_duplicates_a_worker(
    manager: ProcessManager, seed: int
) -> None:
    print(f"seed {seed}")
    ids = ["w0", "w1", "w2"]
    process = subprocess.Popen(
        [sys.executable, "-c", RESTART_LOOP, str(manager.state_dir), " ".join(ids)],
        cwd=REPOSITORY,
        stdout=subprocess.PIPE,
        text=True,
    )
    with process:
        assert process.stdout is not None
        assert process.stdout.readline() == "begin\n"
        threading.Event().wait(random.Random(seed).uniform(0.0, 0.1))
        process.kill()
    for worker_id in ids:
        manager.register_worker_config(worker_id, {"command": SLEEP_FOREVER})
    adopted = manager.adopt()
    for worker_id in ids:
        assert manager.start_worker(worker_id)
        assert manager.get_worker_status(worker_id).adopted is (worker_id in adopted)
    for worker_id, status in manager.statuses().items():
        # Poll until the worker has exactly one process. Processes are identified by an environment variable,
        # which is briefly unreadable during exec(). A duplicate would never exit, so the poll would time out.
        only = [status.pid]
        until(
            lambda one=worker_id, pids=only: live_pids_of(manager, one) == pids, f"one process of {worker_id}"
        )
