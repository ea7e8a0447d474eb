"""``procguard status`` and ``procguard kill`` talk to either a guard or a lighthouse.

A guard is the ProcGuard process that supervises the workers on one machine. A lighthouse is the server that
forms quorums. Flags and the ``PROCGUARD_LIGHTHOUSE`` environment variable select between them.
"""

from __future__ import annotations

import json
import signal
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from procguard.env import guard_folders
from procguard.main import main
from tests.guard.fake_guard import fake_guard
from tests.harness.ports import reserve_ports
from tests.lighthouse.running import Lighthouse


def procguard(*arguments: str, **environ: str) -> Result:
    return CliRunner().invoke(main, arguments, env=environ)


def test_status_queries_the_local_guard_by_default(short_dir: Path) -> None:
    with fake_guard(short_dir, folders=guard_folders()):
        shown = procguard("status")
        assert (shown.exit_code, shown.stderr) == (0, "")
        assert shown.stdout.startswith("Guard 4242: running")
        assert json.loads(procguard("status", "--json").stdout)["guard"]["pid"] == 4242


def test_an_explicit_lighthouse_takes_precedence_over_the_local_guard(short_dir: Path) -> None:
    with (
        Lighthouse("--port=0").listening() as lighthouse,
        fake_guard(short_dir, folders=guard_folders()) as (server, _),
    ):
        address = f"127.0.0.1:{lighthouse.port}"
        by_variable = procguard("status", PROCGUARD_LIGHTHOUSE=address)
        assert by_variable.stdout.startswith(f"Lighthouse {address}")
        assert by_variable.stderr == "\nA local guard is also running: procguard status --guard\n"
        by_flag = procguard("status", f"--lighthouse={address}")
        assert by_flag.stdout.startswith(f"Lighthouse {address}")
        assert by_flag.stderr == ""
        assert "epoch" in json.loads(procguard("status", "--json", PROCGUARD_LIGHTHOUSE=address).stdout)
        for flag in ("--guard", f"--socket={server.path}"):
            assert procguard("status", flag, PROCGUARD_LIGHTHOUSE=address).stdout.startswith("Guard 4242")


def test_the_error_mentions_both_guard_and_lighthouse_if_neither_is_running(
    short_dir: Path, default_port: int
) -> None:
    shown = procguard("status", "--timeout=0.05")
    assert shown.exit_code == 1
    assert "procguard --config" in shown.stderr
    assert f"No lighthouse responded at localhost:{default_port}" in shown.stderr
    killed = procguard("kill", "a")
    assert killed.exit_code == 2
    assert "no guard is running" in killed.stderr
    assert "requires an operator key" in killed.stderr


def test_status_does_not_fall_back_to_the_guard_if_the_specified_lighthouse_is_unreachable(
    short_dir: Path,
) -> None:
    port = reserve_ports()
    with fake_guard(short_dir, folders=guard_folders()):
        shown = procguard("status", "--timeout=0.05", PROCGUARD_LIGHTHOUSE=f"localhost:{port}")
        assert shown.exit_code == 1
        assert shown.stderr.startswith("Error: No lighthouse responded at localhost:")


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (
            ["status", "--guard", "--lighthouse=a:1"],
            "--guard applies to a guard and --lighthouse",
        ),
        (
            ["status", "--config=g.yaml", "--job=train"],
            "--config applies to a guard and --job",
        ),
        (
            ["kill", "a", "--signal=TERM", "--keys=k"],
            "--signal applies to a guard and --keys",
        ),
        (["kill"], "Missing argument 'NAME...'"),
        (
            ["kill", "a", "b", "--lighthouse=localhost:1"],
            "one replica at a time",
        ),
        (["status", "--guard"], "no guard is running"),
        (
            ["status", "--guard", "--timeout=never", "--socket=/s"],
            "--timeout: 'never' is not a valid duration",
        ),
    ],
)
def test_conflicting_or_invalid_arguments_are_errors(
    short_dir: Path, arguments: list[str], expected: str
) -> None:
    shown = procguard(*arguments)
    assert shown.exit_code in (1, 2)
    assert expected in shown.stderr
    assert shown.stdout == ""


@pytest.mark.parametrize(
    "arguments",
    [
        ["stop", "--all", "--config="],
        ["restart", "w0", "--socket="],
        ["kill", "w0", "--lighthouse="],
        ["kill", "w0", "--signal="],
        ["status", "--job="],
        ["failures", "--keys="],
        ["report", "--job="],
        ["drain", "w0", "--job="],
    ],
)
def test_an_empty_flag_value_is_a_usage_error(short_dir: Path, arguments: list[str]) -> None:
    with fake_guard(short_dir, folders=guard_folders()) as (_, commands):
        shown = procguard(*arguments)
        assert (shown.exit_code, shown.stdout, commands.calls) == (2, "", [])
        assert f"Error: {arguments[-1][:-1]} is empty" in shown.stderr


def test_kill_asks_the_guard_to_send_the_given_signal_to_the_named_workers(short_dir: Path) -> None:
    with fake_guard(short_dir, folders=guard_folders()) as (_, commands):
        killed = procguard("kill", "w0", "w1", "--signal", "term")
        assert (killed.exit_code, killed.stdout) == (0, "w0: received SIGTERM\nw1: received SIGTERM\n")
        assert json.loads(procguard("kill", "w1", "--json").stdout) == {"w1": True}
        assert commands.calls == [("kill", ["w0", "w1"], signal.SIGTERM), ("kill", ["w1"], signal.SIGKILL)]
        commands.outcome = False
        down = procguard("kill", "w0")
        assert (down.exit_code, down.stderr) == (1, "w0: not running; no signal was sent\n")
        assert "--signal: 'X'" in procguard("kill", "w0", "--signal=X").stderr


def test_killing_an_unknown_worker_suggests_the_lighthouse_option(short_dir: Path) -> None:
    with fake_guard(short_dir, folders=guard_folders()) as (_, commands):
        shown = procguard("kill", "replica-7")
        assert shown.exit_code == 2
        assert "no worker 'replica-7'" in shown.stderr
        assert "--lighthouse" in shown.stderr
        assert commands.calls == []


def test_kill_does_not_signal_a_local_worker_if_the_lighthouse_environment_variable_is_set(
    short_dir: Path,
) -> None:
    with fake_guard(short_dir, folders=guard_folders()) as (_, commands):
        shown = procguard("kill", "w0", PROCGUARD_LIGHTHOUSE="localhost:1")
        assert shown.exit_code == 2
        assert shown.stderr.startswith("Error: procguard kill requires an operator key")
        assert commands.calls == []
