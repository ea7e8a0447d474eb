"""The ``procguard-lighthouse`` command, which runs the lighthouse (the server that forms quorums).

The tests cover its flags, startup errors, shutdown and state directory. For compatibility, the command also
accepts the flags of torchft's lighthouse. It ignores the "tick flags" among them, ``--quorum_tick_ms`` and
``--failure_tick_ms``.
"""

from __future__ import annotations

import json
import os
import signal
import socket
from pathlib import Path

import pytest
from click.testing import CliRunner

from procguard.guard.config.loader import LighthouseConfig
from procguard.lighthouse.cli import main
from procguard.transport.zmq.job_keys import new_job_key
from procguard.wire.messages import Welcome
from procguard.wire.snapshot_messages import Snapshot, SnapshotRequest
from tests.client.fakes import hello
from tests.harness.ports import reserve_ports
from tests.harness.waiting import DEADLINE_S
from tests.lighthouse.running import Lighthouse, Running

pytestmark = pytest.mark.slow

CLI = "procguard.lighthouse.cli"


@pytest.fixture(autouse=True)
def xdg_state_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Redirect the default state directory into ``tmp_path``."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    return tmp_path / "home"


def snapshot_of(lighthouse: Lighthouse) -> Snapshot:
    snapshot = lighthouse.answer(SnapshotRequest(""))
    assert isinstance(snapshot, Snapshot)
    return snapshot


# --- startup and shutdown


@pytest.mark.core
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_the_lighthouse_logs_its_address_and_exits_cleanly_on_a_signal(signum: signal.Signals) -> None:
    with Running(CLI, "--port=0") as lighthouse:
        line = lighthouse.error_line("Lighthouse listening on 127.0.0.1:")
        port = line.partition("127.0.0.1:")[2].partition(",")[0]
        assert " INFO " in line
        assert "notifications on port" in line
        assert "epoch" in line
        assert f"export PROCGUARD_LIGHTHOUSE=127.0.0.1:{port}" in lighthouse.error_line("In each trainer")
        assert lighthouse.stop(signum) == 0
        assert lighthouse.rest_of_errors().endswith(f"Lighthouse stopped by {signum.name}")
        assert lighthouse.stdout.text == ""


def test_lighthouse_combines_settings_from_its_config_file_environment_and_flags(tmp_path: Path) -> None:
    """A flag overrides the config file. The test reads the effective settings from the running server."""
    config = tmp_path / "lighthouse.yaml"
    config.write_text("heartbeat_interval_ms: 50\nheartbeat_timeout_ms: 500\n", encoding="utf-8")
    environ = {"PROCGUARD_LIGHTHOUSE_JOIN_TIMEOUT_MS": "7000"}
    flags = ("--port=0", f"--config={config}", "--heartbeat-timeout-ms=400")
    with Lighthouse(*flags, environ=environ).listening() as lighthouse:
        settings = snapshot_of(lighthouse).settings
        assert settings == (0.05, 0.4, 5.0, 0.3, 7.0, 45.0, 5.0)


@pytest.mark.core
def test_every_config_key_has_a_flag_whose_help_shows_the_default() -> None:
    text = " ".join(CliRunner().invoke(main, ["--help"]).output.split())
    for key, field in LighthouseConfig.model_fields.items():
        assert f"--{key.replace('_', '-')} " in text
        assert not field.default or f"[default: {field.default}]" in text


def test_json_log_format_writes_one_object_per_line_with_a_timestamp_level_and_event() -> None:
    with Lighthouse("--port=0").listening() as lighthouse:
        assert lighthouse.stop(signal.SIGTERM) == 0
        lines = [json.loads(line) for line in lighthouse.rest_of_errors().splitlines()]
    assert lines[-1]["event"] == "Lighthouse stopped by SIGTERM"
    assert all(line.keys() == {"ts", "level", "event"} for line in lines)
    assert lines[-1]["ts"].endswith("Z")


def test_binding_to_all_interfaces_with_the_insecure_flag_logs_a_warning() -> None:
    with Lighthouse("--port=0", "--bind=0.0.0.0", "--insecure").listening() as lighthouse:
        assert lighthouse.address == f"{socket.gethostname()}:{lighthouse.port}"
        lighthouse.error_line("Insecure")
        snapshot_of(lighthouse)


def test_a_lighthouse_with_a_job_key_is_not_called_insecure() -> None:
    key = f"--job-public-key={new_job_key('job').public}"
    with Lighthouse("--port=0", "--bind=0.0.0.0", "--insecure", key).listening() as lighthouse:
        assert lighthouse.stop(signal.SIGTERM) == 0
        assert "Insecure" not in lighthouse.rest_of_errors()


# --- command lines written for torchft's lighthouse


def test_torchft_flags_with_underscores_are_applied_and_tick_flags_are_logged_as_ignored() -> None:
    flags = [
        "--min_replicas=2",
        "--join_timeout_ms",
        "7000",
        "--heartbeat_timeout_ms=400",
        "--quorum_tick_ms=100",
    ]
    with Lighthouse("--port=0", *flags, "--failure_tick_ms", "50").listening() as lighthouse:
        (remark,) = [line for line in lighthouse.stderr.text.splitlines() if "tick_ms" in line]
        assert "--quorum_tick_ms and --failure_tick_ms ignored" in json.loads(remark)["event"]
        assert isinstance(lighthouse.answer(hello(min_replicas=0)), Welcome)  # creates a job
        snapshot = snapshot_of(lighthouse)
        assert snapshot.settings == (0.1, 0.4, 5.0, 0.3, 7.0, 45.0, 5.0)
        assert [job.min_replicas for job in snapshot.jobs] == [2]
        assert lighthouse.stop(signal.SIGTERM) == 0


def test_log_does_not_mention_ignored_tick_flags_if_none_were_passed() -> None:
    with Lighthouse("--port=0").listening() as lighthouse:
        assert not [line for line in lighthouse.stderr.text.splitlines() if "tick" in line]


def test_a_torchft_tick_flag_whose_value_is_not_a_number_is_an_error() -> None:
    assert "is not a valid integer" in startup_error("--port=0", "--quorum_tick_ms=often")


@pytest.mark.core
def test_help_does_not_list_the_flags_that_exist_only_for_torchft_compatibility() -> None:
    shown = CliRunner().invoke(main, ["--help"]).output
    flags = [word for word in shown.split() if word.startswith("--")]
    assert not [flag for flag in flags if "_" in flag or "tick" in flag]


def test_lighthouse_listens_on_the_port_given_as_part_of_the_bind_address() -> None:
    port = reserve_ports()
    with Running(CLI, f"--bind=127.0.0.1:{port}") as lighthouse:
        lighthouse.error_line(f"Lighthouse listening on 127.0.0.1:{port}, notifications on port {port + 1}")


@pytest.mark.skipif(not socket.has_ipv6, reason="IPv6 is not available")
def test_binding_to_all_ipv6_interfaces_as_torchft_does_by_default_requires_the_insecure_flag() -> None:
    port = reserve_ports()
    text = startup_error("--min_replicas=1", f"--bind=[::]:{port}")
    assert "bind = '::' (--bind) and insecure = False (default):" in text
    with Running(CLI, f"--bind=[::]:{port}", "--insecure") as lighthouse:
        lighthouse.error_line(f"Lighthouse listening on [::]:{port}")


# --- invalid input


def test_lighthouse_keeps_serving_after_it_receives_garbage_bytes_or_an_http_request() -> None:
    with Lighthouse("--port=0").listening() as lighthouse:
        for greeting in (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", b"\x00" * 4096, os.urandom(4096)):
            with socket.create_connection(("127.0.0.1", lighthouse.port), DEADLINE_S) as client:
                client.sendall(greeting)
        lighthouse.error_line("HTTP")
        assert snapshot_of(lighthouse).jobs == ()
        assert lighthouse.stop(signal.SIGTERM) == 0


# --- startup errors


def startup_error(*flags: str) -> str:
    """Run the lighthouse, assert that it exits with code 2 and no traceback, and return its stderr."""
    with Running(CLI, *flags) as lighthouse:
        assert lighthouse.wait() == 2
        text = lighthouse.rest_of_errors()
    assert "Traceback" not in text
    return text


def test_the_error_for_a_port_in_use_names_the_port() -> None:
    with Lighthouse("--port=0").listening() as first:
        text = startup_error(f"--port={first.port}")
    assert str(first.port) in text
    assert "--port" in text


def test_an_invalid_configuration_gives_a_one_line_error() -> None:
    text = startup_error("--port=0", "--heartbeat-interval-ms=500")
    assert text.count("\n") == 0
    assert "heartbeat_interval_ms = 500 (--heartbeat-interval-ms)" in text
    assert "No such option" in startup_error("--prot=0")


def test_startup_fails_if_the_directory_given_as_state_dir_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    text = startup_error("--port=0", f"--state-dir={tmp_path / 'file' / 'state'}")
    assert text.startswith(f"Error: {tmp_path / 'file' / 'state'}: ")
    assert "--state-dir" in text


def test_startup_fails_if_the_state_file_was_written_by_a_newer_procguard_version(tmp_path: Path) -> None:
    (tmp_path / "epoch.json").write_text('{"version": 9, "epoch": 1}', encoding="utf-8")
    assert "newer ProcGuard" in startup_error("--port=0", f"--state-dir={tmp_path}")


def test_second_lighthouse_fails_to_start_if_it_uses_the_state_dir_of_a_running_one(tmp_path: Path) -> None:
    with Lighthouse("--port=0", f"--state-dir={tmp_path}").listening():
        text = startup_error("--port=0", f"--state-dir={tmp_path}")
    assert f"{tmp_path}: in use by another lighthouse (pid " in text


# --- persistent state


def test_generation_number_increases_when_the_lighthouse_restarts_after_sigkill(tmp_path: Path) -> None:
    """The generation number (``epoch``) distinguishes successive runs of the lighthouse."""
    flags = ("--port=0", f"--state-dir={tmp_path}")
    with Lighthouse(*flags).listening() as first:
        assert first.stop(signal.SIGKILL) == -signal.SIGKILL
    with Lighthouse(*flags).listening() as second:
        assert second.epoch > first.epoch
        assert snapshot_of(second).epoch == second.epoch


def test_a_corrupt_state_file_is_renamed_with_a_warning(tmp_path: Path) -> None:
    (tmp_path / "epoch.json").write_text("{", encoding="utf-8")
    with Lighthouse("--port=0", f"--state-dir={tmp_path}").listening() as lighthouse:
        (warning,) = [line for line in lighthouse.stderr.text.splitlines() if "epoch.json.broken" in line]
    (kept,) = tmp_path.glob("epoch.json.broken-*")
    assert json.loads(warning)["level"] == "warning"
    assert str(tmp_path / "epoch.json") in warning
    assert str(kept) in warning


def test_lighthouse_warns_and_keeps_running_if_the_default_state_dir_cannot_be_created(
    xdg_state_home: Path,
) -> None:
    xdg_state_home.touch()
    with Lighthouse(f"--port={reserve_ports()}").listening() as lighthouse:
        (warning,) = [
            line for line in lighthouse.stderr.text.splitlines() if "without a state directory" in line
        ]
        assert str(xdg_state_home) in warning
        snapshot_of(lighthouse)


def test_name_of_the_default_state_dir_includes_the_port_number(xdg_state_home: Path) -> None:
    with Lighthouse(f"--port={reserve_ports()}").listening() as lighthouse:
        path = xdg_state_home / "procguard" / f"lighthouse-{lighthouse.port}" / "epoch.json"
        assert json.loads(path.read_text(encoding="utf-8"))["epoch"] == lighthouse.epoch
