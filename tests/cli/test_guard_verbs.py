"""The ``procguard`` subcommands ``start``, ``stop``, ``restart``, ``tasks``, ``events`` and ``logs``.

These subcommands talk to a guard, which is ProcGuard's process supervisor. Tests that need a guard use a fake
one. A task is a named unit of work that the guard assigns to a worker.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner, Result

from procguard.env import guard_folders
from procguard.errors import GuardError
from procguard.guard.cli.follow_logs import POLLS_PER_LOG_PATH_REFRESH, LogPrinter, follow_logs
from procguard.guard.cli.guard_verbs import new_events, width_of_terminal
from procguard.guard.control.client import ControlClient
from procguard.main import main
from tests.guard.fake_guard import STARTED_AT, FakeCommands, fake_guard, worker
from tests.harness.waiting import DEADLINE_S


@pytest.fixture
def guard(short_dir: Path) -> Iterator[FakeCommands]:
    with fake_guard(short_dir, folders=guard_folders()) as (_, commands):
        yield commands


def procguard(*arguments: str) -> Result:
    return CliRunner().invoke(main, arguments)


class StopLoop(Exception):
    """Raised to break out of an endless follow loop."""


def scripted_pause(*steps: Callable[[], Any]) -> Callable[[float], None]:
    """Return a fake sleep that runs one of ``steps`` per call and then raises ``StopLoop``."""
    left = iter(steps)

    def pause(seconds: float) -> None:
        step = next(left, None)
        if step is None:
            raise StopLoop
        step()

    return pause


# --- commands that change workers


@pytest.mark.parametrize(
    ("arguments", "message", "calls"),
    [
        (["start", "w1"], "w1: running\n", ("start", ["w1"])),
        (["stop", "w1", "w0"], "w1: stopped\nw0: stopped\n", ("stop", ["w1", "w0"], False)),
        (["stop", "--all", "--force"], "w0: stopped\nw1: stopped\n", ("stop", ["w0", "w1"], True)),
        (["restart", "--all"], "w0: restarted\nw1: restarted\n", ("restart", ["w0", "w1"])),
    ],
)
def test_start_stop_and_restart_reach_the_guard_and_print_the_result(
    guard: FakeCommands, arguments: list[str], message: str, calls: tuple[Any, ...]
) -> None:
    for _ in range(2):
        shown = procguard(*arguments)
        assert (shown.exit_code, shown.stdout, shown.stderr) == (0, message, "")
    assert guard.calls == [calls, calls]
    as_json = json.loads(procguard(*arguments, "--json").stdout)
    assert as_json == dict.fromkeys(calls[1], True)


def test_stop_reports_a_worker_that_was_killed_because_it_exceeded_the_stop_timeout(
    guard: FakeCommands,
) -> None:
    text = "stopped by operator: it did not end within 2 s (stop_timeout) and was killed"
    killed = {"kind": "operator", "text": text, "at": time.time() + 60}
    earlier = {**killed, "at": time.time() - 60}
    guard.workers = [worker("w0", "stopped", last_exit=killed), worker("w1", "stopped", last_exit=earlier)]
    assert procguard("stop", "--all").stdout.splitlines() == [
        "w0: stopped; it did not end within 2 s (stop_timeout) and was killed",
        "w1: stopped",
    ]


def test_start_and_stop_exit_with_1_if_the_guard_reports_a_failure(guard: FakeCommands) -> None:
    guard.outcome = False
    shown = procguard("stop", "w0")
    assert (shown.exit_code, shown.stdout) == (1, "")
    assert shown.stderr.startswith("w0: ") and "still running" in shown.stderr
    as_json = procguard("start", "w0", "--json")
    assert (as_json.exit_code, json.loads(as_json.stdout)) == (1, {"w0": False})
    guard.refusal = GuardError("a recovery is in progress")
    assert procguard("start", "w0").stderr == "Error: a recovery is in progress\n"


@pytest.mark.parametrize("subcommand", ["start", "stop", "restart"])
def test_start_stop_and_restart_require_either_existing_worker_names_or_the_all_flag(
    guard: FakeCommands, subcommand: str
) -> None:
    shown = procguard(subcommand)
    assert shown.exit_code == 2
    assert f"procguard {subcommand} WORKER..." in shown.stderr
    assert "(w0)" in procguard(subcommand, "w0", "--all").stderr
    unknown = procguard(subcommand, "w00")
    assert (unknown.exit_code, unknown.stderr) == (2, "Error: no worker 'w00'; did you mean w0?\n")
    assert guard.calls == []


def test_without_a_guard_each_subcommand_explains_how_to_start_one(short_dir: Path) -> None:
    for arguments in (
        ["start", "w0"],
        ["stop", "--all"],
        ["restart", "w0"],
        ["logs", "w0"],
        ["tasks"],
        ["events"],
    ):
        shown = procguard(*arguments)
        assert shown.exit_code == 1
        assert "Start one with `procguard --config FILE`" in shown.stderr


def test_stop_all_prints_a_message_if_the_guard_has_no_workers(guard: FakeCommands) -> None:
    guard.workers = []
    assert procguard("stop", "--all").stdout == "This guard has no workers\n"


# --- tasks and events


def test_tasks_lists_each_task_with_its_worker(guard: FakeCommands) -> None:
    assert procguard("tasks").stdout.splitlines() == [
        "  TASK  WORKER",
        "  t1    w0",
        "  t2    w0",
        "  t3    (unassigned)",
    ]
    assert json.loads(procguard("tasks", "--json").stdout)["queue"] == ["t3"]


def happened(seq: int) -> dict[str, Any]:
    return {"seq": seq, "at": STARTED_AT + seq, "worker_id": "w0", "kind": "started", "text": f"start {seq}"}


def test_events_shows_the_most_recent_events(guard: FakeCommands) -> None:
    guard.happened = [happened(seq) for seq in range(1, 30)]
    lines = procguard("events", "-n", "3").stdout.splitlines()
    assert [line.split("  ")[1:] for line in lines] == [
        ["w0", "start 27"],
        ["w0", "start 28"],
        ["w0", "start 29"],
    ]
    lines = procguard("events", "--json").stdout.splitlines()
    assert [json.loads(line)["seq"] for line in lines] == list(range(10, 30))


def test_following_events_reconnects_and_continues_after_a_guard_restart(
    short_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    first, second = FakeCommands(), FakeCommands()
    first.happened = [happened(1), happened(2)]
    second.happened = [happened(1)]
    running = fake_guard(short_dir, first)
    server, _ = running.__enter__()
    with ControlClient(server.path) as client:
        client.ask("status")
        client.guard_pid = -1  # Both fake guards run in this process, so give the first one a different PID.
        later = fake_guard(short_dir, second)
        pause = scripted_pause(
            lambda: first.happened.append(happened(3)),
            lambda: running.__exit__(None, None, None),
            lambda: None,
            later.__enter__,
        )
        seen: list[int] = []
        with pytest.raises(StopLoop):
            for events in new_events(client, 2, pause):
                seen += [event["seq"] for event in events]
        later.__exit__(None, None, None)
    assert seen == [3, 1]
    message = capsys.readouterr().err
    assert message.count("retrying") == 1
    assert "Reconnected" in message


# --- logs


def write_logs(guard: FakeCommands, short_dir: Path, out: str, err: str) -> tuple[Path, Path]:
    paths = short_dir / "w.log", short_dir / "w.err"
    paths[0].write_text(out)
    paths[1].write_text(err)
    guard.paths = {"stdout": str(paths[0]), "stderr": str(paths[1])}
    return paths


def test_logs_shows_stdout_and_stderr_under_headings(guard: FakeCommands, short_dir: Path) -> None:
    write_logs(guard, short_dir, "one\ntwo\nthree\n", "Traceback\nBoom")
    shown = procguard("logs", "w0", "-n", "2").stdout
    assert shown == "==> w0 stdout <==\ntwo\nthree\n\n==> w0 stderr <==\nTraceback\nBoom\n"
    assert procguard("logs", "w0", "--stderr").stdout == "Traceback\nBoom"
    lines = procguard("logs", "w0", "--json", "-n1").stdout.splitlines()
    assert [json.loads(line) for line in lines] == [
        {"worker_id": "w0", "stream": "stdout", "line": "three"},
        {"worker_id": "w0", "stream": "stderr", "line": "Boom"},
    ]


def test_a_log_file_shared_by_stdout_and_stderr_is_shown_once(guard: FakeCommands, short_dir: Path) -> None:
    out, _ = write_logs(guard, short_dir, "one\n\x1b[32mgreen\x1b[0m\n", "")
    guard.paths = {"stdout": str(out), "stderr": str(out)}
    assert procguard("logs", "w0").stdout_bytes == b"one\n\x1b[32mgreen\x1b[0m\n"


def test_logs_prints_nothing_for_empty_files_and_fails_for_an_unknown_worker_or_log_path(
    guard: FakeCommands, short_dir: Path
) -> None:
    write_logs(guard, short_dir, "", "")
    assert procguard("logs", "w0").stdout == ""
    assert procguard("logs", "w9").exit_code == 2
    guard.paths = {}
    shown = procguard("logs", "w0")
    assert shown.exit_code == 1 and "output of w0" in shown.stderr


def test_following_a_log_continues_after_a_rotation_a_log_path_change_and_a_guard_outage(
    guard: FakeCommands,
    short_dir: Path,
    capfdbinary: pytest.CaptureFixture[bytes],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    out, _ = write_logs(guard, short_dir, "old\n", "")
    guard.paths = {"stdout": str(out)}
    other = short_dir / "other.log"

    def append_later(path: Path, text: str) -> Callable[[], None]:
        def write() -> None:
            with path.open("a") as file:
                file.write(text)

        return write

    def rotate() -> None:
        (short_dir / "w.log.1").write_bytes(out.read_bytes())
        os.truncate(out, 0)

    def change_log_path() -> None:
        other.write_text("elsewhere\n")
        guard.paths = {"stdout": str(other)}

    def make_guard_unreachable() -> None:
        client.path = short_dir / "nobody.sock"
        client.close()

    nothing = [lambda: None] * (POLLS_PER_LOG_PATH_REFRESH + 1)
    pause = scripted_pause(
        append_later(out, "one\n"),
        rotate,
        append_later(out, "two\n"),
        *nothing,
        change_log_path,
        *nothing,
        make_guard_unreachable,
        *nothing,
        *nothing,
        append_later(other, "last\n"),
    )
    with ControlClient(short_dir / "s.json.sock") as client:
        printer = LogPrinter("w0", {"stdout": out}, 0, follow=True, json_wanted=False)
        with closing(printer), pytest.raises(StopLoop):
            follow_logs(client, "w0", None, printer, pause)
    printed = capfdbinary.readouterr()
    assert printed.out == b"one\ntwo\nelsewhere\nlast\n"
    assert printed.err.count(b"still following w0's files") == 1


def test_following_stdout_and_stderr_never_interleaves_partial_lines(
    tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    paths = {stream: tmp_path / stream for stream in ("stdout", "stderr")}
    writes = [("stdout", "half of"), ("stderr", "error\n"), ("stdout", " a line\n"), ("stdout", "more\n")]
    with closing(LogPrinter("w0", paths, 0, follow=True, json_wanted=False)) as printer:
        for stream, text in writes:
            with paths[stream].open("a") as file:
                file.write(text)
            printer.print_new()
    assert capfdbinary.readouterr().out == (
        b"==> w0 stderr <==\nerror\n\n==> w0 stdout <==\nhalf of a line\nmore\n"
    )


# --- import cost


@pytest.mark.parametrize("arguments", [["stop", "--help"], ["logs", "--help"], ["events", "--help"]])
def test_guard_subcommands_import_no_heavy_dependencies(arguments: list[str]) -> None:
    program = (
        "import sys; from procguard.main import main; main(sys.argv[1:], standalone_mode=False);"
        "print(sorted({'numpy', 'rich', 'zmq', 'msgspec', 'pydantic', 'psutil'} & set(sys.modules)))"
    )
    command = [sys.executable, "-c", program, *arguments]
    shown = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=True)
    assert shown.stdout.splitlines()[-1] == "[]"


def test_the_terminal_width_defaults_to_80_columns_if_the_terminal_reports_zero(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "stdout", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr(shutil, "get_terminal_size", lambda **_: os.terminal_size((0, 0)))
    assert width_of_terminal() == 80
