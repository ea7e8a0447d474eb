"""Situations that a long-running guard (the supervisor of worker processes) must handle.

They include config reloads, restarts of the guard, log rotation, and full disks.
"""

from __future__ import annotations

import os
from pathlib import Path

import httpx
import pytest

from procguard import ProcGuard
from procguard.errors import ConfigError
from procguard.guard import guard as guard_module
from procguard.guard.cli.guard_table import as_text, guard_lines
from tests.cli.guards import Guard, worker
from tests.harness.waiting import until

INDEPENDENT = {"recovery": {"stop_all_on_failure": False}, "monitoring": {"zombie_detection": False}}


@pytest.fixture
def start_guard():
    """Yield a function that starts a guard in this process."""
    started = []

    def start_guard(path, **options):
        started.append(guard := ProcGuard(path, **options))
        guard.setup_logging()
        guard.start_workers()
        return guard

    yield start_guard
    for guard in started:
        guard.close()


def test_reload_rejects_a_config_without_a_worker_list_but_an_explicit_empty_list_stops_workers(
    tmp_path, start_guard
):
    """A missing worker list suggests a truncated file, so the running workers are left unchanged."""
    config = Guard(tmp_path, [worker("a")], **INDEPENDENT).config
    guard = start_guard(config)
    before = guard.process_manager.statuses()
    for text in ("", "\n# generated\n", "workers:\n", "logging: {level: INFO}"):
        config.write_text(text)
        with pytest.raises(ConfigError, match=r"workers: \[\]"):
            guard.reload()
    assert guard.process_manager.statuses() == before
    config.write_text("workers: []")
    assert guard.reload().workers == {"a": "stopped"}


def test_reload_and_status_work_after_the_guards_working_directory_is_removed(
    tmp_path, monkeypatch, start_guard
):
    adapter = {"adapter_type": "procguard.adapters:MockCommunicationAdapter"}
    with Guard(tmp_path, [worker("a")], communication=adapter) as client:
        (tmp_path / "release").mkdir()
        monkeypatch.chdir(tmp_path / "release")
        start_guard("../guard.yaml")
        (tmp_path / "release").rmdir()
        client.write([worker("a"), worker("b")], communication=adapter)
        assert client.ask("reload")["workers"] == {"a": "unchanged", "b": "started"}
        assert client.states() == {"a": "running", "b": "running"}


@pytest.mark.slow
def test_failed_and_finished_workers_keep_their_status_after_a_guard_restart(tmp_path):
    workers = [worker("a"), worker("bad", "false", restart="never"), worker("done", "true")]
    with Guard(tmp_path, workers, **INDEPENDENT) as guard:
        guard.start()
        guard.until_running("a")
        guard.until(
            lambda: all(guard.state()["workers"][w]["left_out"] for w in ("bad", "done")), "both exit"
        )
        guard.kill()
        guard.start()
        guard.until_running("a")
        assert guard.states() == {"a": "running", "bad": "failed", "done": "finished"}
        assert guard.workers()["bad"]["health"] == "dead"


def test_status_warns_of_a_full_disk_until_the_state_file_can_be_saved_again(
    tmp_path, monkeypatch, start_guard
):
    with Guard(tmp_path, [worker("a")], **INDEPENDENT) as client:
        guard = start_guard(client.config)
        with monkeypatch.context() as full:
            full.setattr(guard_module, "is_disk_full", lambda path: True)
            full.setattr(os, "fsync", lambda fd: Path("/dev/full").write_text("x"))
            client.ask("stop", ids=["a"])
            guard._check_storage()
            status = as_text(guard_lines(client.snapshot(), now=0))
        assert f"disk full: {tmp_path}" in status
        assert "No space left" in status
        guard._check_storage()
        assert client.snapshot()["guard"]["warnings"] == []
        assert client.state()["workers"]["a"]["wanted"] is False


def test_guard_log_is_reopened_after_rotation(tmp_path, start_guard):
    log = tmp_path / "guard.log"
    guard = start_guard(Guard(tmp_path, [], logging={"file": str(log)}).config)
    log.rename(tmp_path / "guard.log.1")
    guard.reload()
    until(lambda: log.exists() and "INFO" in log.read_text(), "the log continues at its path")


@pytest.mark.parametrize("logging_config", [{"file": "guard.log"}, {"level": "ERROR"}])
def test_the_http_api_token_printed_at_startup_authorizes_killing_a_worker(
    tmp_path, capsys, start_guard, logging_config
):
    """The token is printed to stderr even if logs go to a file or are limited to errors."""
    web = {"port": 0, "trust_loopback": False}
    guard = start_guard(
        Guard(tmp_path, [worker("a")], web=web, logging=logging_config, **INDEPENDENT).config, web=True
    )
    url, _, token = capsys.readouterr().err.split()[1].partition("/?token=")
    with httpx.Client(base_url=url, headers={"Authorization": f"Bearer {token}"}, timeout=60) as http:
        command = {"command": "kill", "restart": False}
        assert http.post("/api/workers/a/command", json={**command, "signal": "USR1"}).is_client_error
        assert http.post("/api/workers/a/command", json=command).json()["ok"]
        assert http.get("/api/workers/a").json()["state"] == "stopped"
    assert guard.state_manager.get_worker_state("a")["wanted"] is False
