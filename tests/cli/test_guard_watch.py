"""``procguard status --watch`` repeatedly shows the status of a guard (ProcGuard's process supervisor).

On a terminal, it draws a full-screen live view. Otherwise, it prints the status as text or JSON whenever the
status changes.
"""

from __future__ import annotations

import io
import json
import os
import pty
import select
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from procguard.errors import GuardUnreachable
from procguard.guard.cli.guard_watch import PrintedScreen, live_screen, watch
from procguard.guard.control.client import ControlClient
from tests.cli.test_guard_verbs import StopLoop, scripted_pause
from tests.guard.fake_guard import STARTED_AT, FakeCommands, fake_guard, worker
from tests.harness.waiting import DEADLINE_S

NOW = STARTED_AT + 60


def snapshot(*workers: dict[str, Any]) -> dict[str, Any]:
    return {"guard": {"pid": 42, "started_at": STARTED_AT, "state": "running"}, "workers": [*workers]}


def test_watch_prints_a_json_line_when_a_workers_pid_changes_but_not_when_its_cpu_usage_does(
    short_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    commands = FakeCommands(worker("w0"))
    with fake_guard(short_dir, commands) as (server, _), ControlClient(server.path) as client:
        pause = scripted_pause(
            lambda: commands.workers[0].update(cpu_percent=1.0),
            lambda: commands.workers[0].update(pid=5),
            lambda: None,
        )
        with pytest.raises(StopLoop):
            watch(client, PrintedScreen(json_wanted=True), pause)
    lines = capsys.readouterr().out.splitlines()
    assert [json.loads(line)["workers"][0]["pid"] for line in lines] == [4000, 5]


def test_text_output_prints_the_table_with_a_timestamp_on_each_change(
    capsys: pytest.CaptureFixture[str],
) -> None:
    printed = PrintedScreen(json_wanted=False)
    printed.show(snapshot(worker("w0")), NOW)
    printed.show(snapshot(worker("w0")), NOW + 1)
    printed.show(snapshot(worker("w0", "stopped")), NOW + 2)
    out = capsys.readouterr().out
    assert out.count("Guard 42: running") == 2
    assert out[2] == ":"
    assert "w0      stopped" in out


def test_watch_reconnects_to_a_restarted_guard(short_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first = fake_guard(short_dir)
    server, _ = first.__enter__()
    second = fake_guard(short_dir, FakeCommands(worker("new")))
    with ControlClient(server.path) as client:
        pause = scripted_pause(
            lambda: first.__exit__(None, None, None),
            lambda: None,
            lambda: None,
            second.__enter__,
            lambda: None,
        )
        with pytest.raises(StopLoop):
            watch(client, PrintedScreen(json_wanted=True), pause)
    second.__exit__(None, None, None)
    output = capsys.readouterr()
    assert [json.loads(line)["workers"][-1]["worker_id"] for line in output.out.splitlines()] == ["w1", "new"]
    assert output.err.count("retrying") == 1


def test_watch_fails_if_the_guard_never_responded(short_dir: Path) -> None:
    with ControlClient(short_dir / "none.sock") as client, pytest.raises(GuardUnreachable):
        watch(client, PrintedScreen(json_wanted=True), scripted_pause())


@pytest.mark.parametrize("width", [60, 120])
def test_the_live_view_uses_the_alternate_screen_and_shows_when_the_guard_is_unreachable(width: int) -> None:
    out = io.StringIO()
    console = Console(file=out, force_terminal=True, width=width, height=20, color_system="standard")
    with live_screen(console) as screen:
        screen.show(snapshot(worker("w0"), *(worker(f"x{i}", "exhausted") for i in range(30))), NOW)
        screen.show_unreachable("no guard runs at /x", NOW + 5)
    drawn = out.getvalue()
    assert drawn.startswith("\x1b[?1049h")
    assert "\x1b[?1049l" in drawn
    assert "gave up" in drawn
    assert "more: " in drawn
    assert "NO RESPONSE since" in drawn


def run_on_terminal(short_dir: Path, exit_signal: signal.Signals) -> tuple[int, bytes]:
    """Run ``status --watch`` on a pseudo-terminal and signal it. Return its exit code and output."""
    primary, secondary = pty.openpty()
    command = [
        sys.executable,
        "-m",
        "procguard.main",
        "status",
        "--watch",
        f"--socket={short_dir / 's.json.sock'}",
    ]
    environ = {**os.environ, "TERM": "xterm", "COLUMNS": "80", "LINES": "24"}
    process = subprocess.Popen(command, stdin=secondary, stdout=secondary, stderr=secondary, env=environ)
    os.close(secondary)
    seen = b""
    try:
        while b"w1" not in seen:
            assert select.select([primary], [], [], DEADLINE_S)[0], seen
            seen += os.read(primary, 65536)
        process.send_signal(exit_signal)
        while True:
            assert select.select([primary], [], [], DEADLINE_S)[0], seen
            try:
                piece = os.read(primary, 65536)
            except OSError:  # The last process that had the terminal open has exited.
                break
            if not piece:
                break
            seen += piece
        return process.wait(DEADLINE_S), seen
    finally:
        process.kill()
        process.wait(DEADLINE_S)
        os.close(primary)


@pytest.mark.parametrize(("exit_signal", "code"), [(signal.SIGINT, 0), (signal.SIGTERM, 143)])
def test_watch_restores_the_terminal_and_exits_without_a_traceback_on_sigint_and_sigterm(
    short_dir: Path, exit_signal: signal.Signals, code: int
) -> None:
    with fake_guard(short_dir):
        exit_code, seen = run_on_terminal(short_dir, exit_signal)
    assert exit_code == code
    assert b"\x1b[?1049h" in seen
    assert seen.rindex(b"\x1b[?1049l") > seen.rindex(b"w1")
    assert b"Traceback" not in seen
