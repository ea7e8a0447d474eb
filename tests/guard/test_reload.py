"""Reloading the configuration file of a running guard, tested with real processes.

The guard is ProcGuard's process supervisor. On a reload, it starts, stops or restarts its workers to match
the file. Tasks are work items that the guard assigns to workers.
"""

from __future__ import annotations

import json
import os
import pty
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from tests.cli.guards import Guard, environ_of, python, worker
from tests.guard.processes import MARK, lives
from tests.harness.process import REPOSITORY

pytestmark = pytest.mark.slow

LOGS_EVENTS = """
import os, signal, sys, time
def note(what):
    with open("diary", "a") as diary:
        diary.write(what + " " + os.environ["NAME"] + "\\n")
def end(number, frame):
    note("end")
    os._exit(0)
signal.signal(signal.SIGTERM, end)
note("begin")
time.sleep(1000)
"""


def logging_worker(directory: Path, name: str, **keys: Any) -> dict[str, Any]:
    """Return the config of a worker that logs its start and exit to the file "diary" in ``directory``."""
    env = {"NAME": name, **keys.pop("env", {})}
    return worker(name, python(LOGS_EVENTS), working_dir=str(directory), env=env, **keys)


def test_reload_starts_new_stops_removed_and_restarts_changed_workers(tmp_path: Path) -> None:
    with Guard(tmp_path, [worker("same"), worker("gone", tasks=["t"]), worker("changed")]) as guard:
        guard.start()
        before = guard.until_running("same", "gone", "changed")
        guard.write([worker("new"), worker("same"), worker("changed", env={"A": "1"})])
        result = guard.cli("reload")
        assert result.stdout.splitlines() == [
            "new: started",
            "same: unchanged",
            "changed: restarted",
            "gone: stopped",
        ]
        assert (result.returncode, result.stderr) == (0, "")
        after = guard.until_running("new", "same", "changed")
        assert guard.pids() == after
        assert after["same"] == before["same"]
        assert not lives(before["gone"])
        assert not lives(before["changed"])
        assert environ_of(after["changed"])["A"] == "1"
        assert guard.state()["chains_count"] == 0, "a reload is not a failure"
        assert guard.workers()["changed"]["restarts"] == 0
        holders = [name for name, tasks in guard.ask("tasks")["workers"].items() if "t" in tasks]
        assert holders in (["new"], ["changed"]), "the removed worker's task goes to a starting worker"
        again = guard.cli_json("reload")
        assert again["workers"] == dict.fromkeys(["new", "same", "changed"], "unchanged")
        assert guard.pids() == after
        os.kill(after["new"], signal.SIGKILL)
        guard.until_recovered()
        guard.until_running("new", "same", "changed")


@pytest.mark.release
def test_a_renamed_worker_keeps_its_tasks(tmp_path: Path) -> None:
    with Guard(tmp_path, [worker("evals"), worker("train", tasks=["s0", "s1"])]) as guard:
        guard.start()
        guard.until_running("evals", "train")
        guard.write([worker("evals", env={"A": "1"}), worker("trainer-a", tasks=["s0", "s1"])])
        guard.ask("reload")
        assert guard.ask("tasks")["workers"] == {"evals": [], "trainer-a": ["s0", "s1"]}
        pid = guard.until_running("evals", "trainer-a")["trainer-a"]
        assert json.loads(environ_of(pid)["PROCGUARD_TASKS"]) == ["s0", "s1"]


@pytest.mark.release
def test_reload_stops_dependents_before_their_dependencies_and_starts_them_afterward(tmp_path: Path) -> None:
    def dependent_workers(**env: str) -> list[dict[str, Any]]:
        return [
            logging_worker(tmp_path, "c", depends_on=["b"], env=env),
            logging_worker(tmp_path, "b", depends_on=["a"], env=env),
            logging_worker(tmp_path, "a", env=env),
        ]

    diary = tmp_path / "diary"
    with Guard(tmp_path, dependent_workers()) as guard:
        guard.start()
        guard.until_running("a", "b", "c")
        guard.until(lambda: diary.exists() and diary.read_text().count("begin") == 3, "all have begun")
        diary.write_text("")
        guard.write(dependent_workers(X="1"))
        guard.ask("reload")
        ended = [line for line in diary.read_text().splitlines() if line.startswith("end")]
        assert ended == ["end c", "end b", "end a"]
        starts = [event["worker_id"] for event in guard.events("started")]
        assert starts[-3:] == ["a", "b", "c"]


@pytest.mark.release
def test_reloading_an_invalid_config_fails_and_leaves_the_workers_running(tmp_path: Path) -> None:
    """``procguard reload`` prints the same errors as ``procguard check-config``."""
    with Guard(tmp_path, [worker("a"), worker("b")]) as guard:
        guard.start()
        before = guard.until_running("a", "b")
        for wrong in (
            [worker("a", comand="x"), worker("b", depends_on=["z"])],
            [worker("a", env_file="nowhere.env")],
        ):
            guard.write(wrong)
            result = guard.cli("reload")
            checked = subprocess.run(
                [sys.executable, "-m", "procguard.main", "check-config", str(guard.config)],
                cwd=REPOSITORY, capture_output=True, text=True, check=False,
            )  # fmt: skip
            assert checked.stderr
            assert (result.returncode, result.stdout, result.stderr) == (2, "", checked.stderr)
        guard.config.write_text("workers: [")
        assert guard.cli("reload").returncode == 2
        assert guard.until_running("a", "b") == before
        assert not guard.state()["reloading"]


@pytest.mark.release
def test_reload_applies_worker_changes_and_lists_the_settings_that_need_a_guard_restart(
    tmp_path: Path,
) -> None:
    with Guard(tmp_path, [worker("a")]) as guard:
        guard.start()
        guard.until_running("a")
        guard.write([worker("b")], monitoring={"interval": 2}, logging={"level": "DEBUG"})
        for expected in ("b: started\na: stopped\n", "b: unchanged\n"):
            result = guard.cli("reload")
            assert (result.returncode, result.stdout) == (0, expected)
            assert result.stderr.splitlines() == [
                "monitoring.interval: requires a guard restart",
                "logging.level: requires a guard restart",
            ]


@pytest.mark.release
def test_reload_restarts_a_worker_only_if_the_values_in_its_env_file_changed(tmp_path: Path) -> None:
    (tmp_path / ".env").write_text("TOKEN=1")
    with Guard(tmp_path, [worker("a", env_file=".env"), worker("b")]) as guard:
        guard.start()
        before = guard.until_running("a", "b")
        assert environ_of(before["a"])["TOKEN"] == "1"
        (tmp_path / ".env").write_text("# the same\nTOKEN='1'")
        assert guard.ask("reload")["workers"] == {"a": "unchanged", "b": "unchanged"}
        (tmp_path / ".env").write_text("TOKEN=2")
        assert guard.ask("reload")["workers"] == {"a": "restarted", "b": "unchanged"}
        assert environ_of(guard.until_running("a", "b")["a"])["TOKEN"] == "2"


@pytest.mark.release
def test_manually_stopped_worker_stays_stopped_on_reload_unless_its_config_changed(tmp_path: Path) -> None:
    with Guard(tmp_path, [worker("a"), worker("b"), worker("c")]) as guard:
        guard.start()
        guard.until_running("a", "b", "c")
        guard.ask("stop", ids=["a", "b"], force=False)
        guard.write([worker("a"), worker("b", env={"X": "1"}), worker("c")])
        assert guard.ask("reload")["workers"] == {"a": "unchanged", "b": "started", "c": "unchanged"}
        guard.until_running("b", "c")
        assert guard.states()["a"] == "stopped"


def test_sighup_reloads_a_valid_config_and_logs_the_error_for_an_invalid_one(tmp_path: Path) -> None:
    with Guard(tmp_path, [worker("a")]) as guard:
        guard.start()
        pids = guard.until_running("a")
        guard.write([worker("a"), worker("b")])
        guard.signal(signal.SIGHUP)
        assert guard.until_running("a", "b")["a"] == pids["a"]
        guard.until(lambda: "started b" in guard.printed, "the reload is logged")
        guard.config.write_text("wrokers: []")
        guard.signal(signal.SIGHUP)
        guard.until(lambda: "did you mean workers?" in guard.printed, "the error is logged")
        assert guard.until_running("a", "b")["a"] == pids["a"]


def start_on_terminal(guard: Guard, *wrapper: str) -> tuple[int, int]:
    """Start the guard on a pseudo-terminal, and return its PID and the master descriptor.

    Closing the descriptor hangs up the terminal. Any further arguments form a wrapper command that runs the
    guard.
    """
    pid, terminal = pty.fork()
    if pid == 0:
        os.chdir(REPOSITORY)
        os.environ[MARK] = guard.mark
        command = [*wrapper, sys.executable, "-m", "procguard.main", "--config", str(guard.config)]
        os.execvp(command[0], command)
    return pid, terminal


@pytest.mark.release
def test_guard_under_nohup_reloads_on_an_explicit_sighup_but_ignores_a_terminal_hangup(
    tmp_path: Path,
) -> None:
    with Guard(tmp_path, [worker("a")]) as guard:
        # The guard's output is redirected, because nohup would otherwise create nohup.out in the repository.
        pid, terminal = start_on_terminal(guard, "sh", "-c", 'exec nohup "$@" >/dev/null 2>&1', "sh")
        worker_pid = guard.until_running("a")["a"]
        os.kill(pid, signal.SIGHUP)
        guard.until(lambda: guard.events("reload"), "an explicit SIGHUP reloads")
        os.close(terminal)
        guard.until(lambda: not has_terminal(pid), "its terminal is gone")
        assert guard.until_running("a")["a"] == worker_pid
        assert len(guard.events("reload")) == 1
        os.kill(pid, signal.SIGTERM)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0


def has_terminal(pid: int) -> bool:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[4]) != 0


@pytest.mark.release
def test_terminal_hangup_stops_the_guard_but_an_explicit_sighup_reloads_the_config(tmp_path: Path) -> None:
    with Guard(tmp_path, [worker("a")]) as guard:
        pid, terminal = start_on_terminal(guard)
        worker_pid = guard.until_running("a")["a"]
        os.kill(pid, signal.SIGHUP)
        guard.until(lambda: guard.events("reload"), "an explicit SIGHUP reloads")
        assert lives(worker_pid)
        os.close(terminal)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
        assert not lives(worker_pid)


@pytest.mark.release
def test_reload_applies_config_changes_that_were_made_while_the_guard_was_down(tmp_path: Path) -> None:
    """A restarted guard leaves the running workers as they are until the next reload.

    That reload restarts the changed worker and stops the removed one.
    """
    slow = python("import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); time.sleep(1000)")
    gone = worker("gone", slow, stop_signal="SIGINT", stop_timeout=100)
    with Guard(tmp_path, [worker("same"), worker("changed"), gone]) as guard:
        guard.start()
        before = guard.until_running("same", "changed", "gone")
        guard.kill()
        guard.write([worker("same"), worker("changed", env={"X": "1"})])
        guard.start()
        assert guard.until_running("same", "changed") == {w: before[w] for w in ("same", "changed")}
        assert lives(before["gone"]), "a restarted guard does not stop removed workers"
        assert "procguard reload" in " ".join(guard.workers()["changed"]["reasons"])
        began = time.monotonic()
        result = guard.ask("reload")["workers"]
        assert result == {"same": "unchanged", "changed": "restarted", "gone": "stopped"}
        assert time.monotonic() - began < 50, "the worker's original stop_signal was used"
        assert not lives(before["gone"])
        after = guard.until_running("same", "changed")
        assert after["same"] == before["same"]
        assert environ_of(after["changed"])["X"] == "1"
        assert set(guard.ask("reload")["workers"].values()) == {"unchanged"}


@pytest.mark.release
def test_reload_can_replace_or_remove_all_workers(tmp_path: Path) -> None:
    with Guard(tmp_path, [worker("a")]) as guard:
        guard.start()
        guard.until_running("a")
        guard.write([worker("b")])
        assert guard.ask("reload")["workers"] == {"b": "started", "a": "stopped"}
        guard.write([])
        assert guard.ask("reload")["workers"] == {"b": "stopped"}
        assert guard.cli("reload").stdout == "This guard has no workers\n"
        guard.write([worker("c")])
        assert guard.ask("reload")["workers"] == {"c": "started"}
        guard.until_running("c")


@pytest.mark.release
def test_reload_passes_the_newly_configured_replica_ids_to_the_workers(tmp_path: Path) -> None:
    """Each worker gets the ``REPLICA_ID`` from the reloaded file.

    The guard is configured to use a lighthouse (the quorum server), so it also sets this variable itself.
    """
    lighthouse = {"adapter_type": "lighthouse", "adapter_config": {"port_base": 1, "timeout": 1}}
    with Guard(tmp_path, [worker("a")], communication=lighthouse) as guard:
        guard.start()
        guard.until_running("a")
        members = [worker("a", env={"REPLICA_ID": "x"}), worker("b", env={"REPLICA_ID": "y"})]
        guard.write(members, communication=lighthouse)
        guard.ask("reload")
        pids = guard.until_running("a", "b")
        assert {name: environ_of(pid)["REPLICA_ID"] for name, pid in pids.items()} == {"a": "x", "b": "y"}
