"""How the guard, the supervisor of worker processes, orders worker starts and stops.

A worker's ``depends_on`` setting lists the workers that must start before it. The tests use real processes.
"""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cli.guards import Guard, worker

pytestmark = pytest.mark.slow

INDEPENDENT = {"stop_all_on_failure": False}
SCRIPT = """
trap 'echo signaled $0 >> events
until [ -e release ]; do sleep 0.02; done
echo exited $0 >> events; exit' TERM
echo started $0 >> events
while :; do sleep 0.02; done
"""


def slow_worker(directory, name, **keys):
    """Return the configuration of a worker that, after SIGTERM, exits only once the file "release" exists."""
    (directory / "events").touch()
    return worker(name, ["sh", "-c", SCRIPT, name], working_dir=str(directory), stop_timeout=300, **keys)


def wait_for(guard, directory, event):
    guard.until(lambda: event in (directory / "events").read_text(), event)


@pytest.mark.release
@pytest.mark.parametrize("command", ["restart", "reload", "stop and start"])
def test_a_crashed_worker_is_restarted_while_a_command_waits_for_another_worker_to_exit(tmp_path, command):
    """A restart, reload, or stop command is blocked on a worker that is slow to exit after SIGTERM."""
    workers = [slow_worker(tmp_path, "slow"), worker("other")]
    with Guard(tmp_path, workers, recovery=INDEPENDENT) as guard, ThreadPoolExecutor(2) as pool:
        guard.start()
        before = guard.until_running("slow", "other")
        wait_for(guard, tmp_path, "started slow")
        try:
            if command == "reload":
                guard.write([slow_worker(tmp_path, "slow", env={"CHANGED": "1"}), workers[1]])
                done = pool.submit(guard.cli, "reload")
            else:
                done = pool.submit(guard.cli, command.split()[0], "slow")
            wait_for(guard, tmp_path, "signaled slow")
            if command == "stop and start":
                done = pool.submit(guard.cli, "start", "slow")
                guard.until(lambda: guard.state()["workers"]["slow"]["wanted"], "the start is recorded")
            os.kill(before["other"], signal.SIGKILL)
            guard.until(lambda: guard.workers()["other"]["pid"] not in (None, before["other"]), "recovery")
            assert not done.done()
        finally:
            (tmp_path / "release").touch()
        assert done.result().returncode == 0
        assert guard.until_running("slow")["slow"] != before["slow"]
        assert guard.workers()["slow"]["restarts"] == 0


@pytest.mark.core
def test_shutdown_waits_for_a_worker_to_exit_before_stopping_the_worker_it_depends_on(tmp_path):
    workers = [slow_worker(tmp_path, "base"), slow_worker(tmp_path, "top", depends_on=["base"])]
    with Guard(tmp_path, workers) as guard:
        guard.start()
        for name in ("base", "top"):
            wait_for(guard, tmp_path, f"started {name}")
        guard.signal(signal.SIGTERM)
        wait_for(guard, tmp_path, "signaled top")
        (tmp_path / "release").touch()
        assert guard.wait() == 0
    events = (tmp_path / "events").read_text().splitlines()
    assert events[2:] == ["signaled top", "exited top", "signaled base", "exited base"]


@pytest.mark.subset("stop all")
@pytest.mark.parametrize("recovery", [{}, INDEPENDENT], ids=["stop all", "independent"])
def test_guard_exits_with_1_without_starting_a_worker_whose_dependency_failed_permanently(tmp_path, recovery):
    migration = worker("migration", ["false"], worker_type="notify", restart="never")
    server = worker("server", ["touch", str(tmp_path / "started")], depends_on=["migration"])
    with Guard(tmp_path, [migration, server], recovery=recovery) as guard:
        guard.start()
        assert guard.wait() == 1
        assert "depends_on failed permanently: migration" in guard.printed
    assert not (tmp_path / "started").exists()
