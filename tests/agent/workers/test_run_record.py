"""Finding abandoned runs, whose agent (the per-node launcher process) has died.

Each agent keeps a run record, a state file in its log directory. A new agent with the same run ID uses it to
resume an abandoned run.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from procguard.agent.workers.logs import DefaultLogsSpecs, create_run_directory
from procguard.agent.workers.run_record import RunDirectory, RunRecord, abandoned_runs
from procguard.client.rendezvous.rounds import Node, Round

ROUND = Round(3, 1, 0, (Node("a", "127.0.0.1", 4),), "127.0.0.1", 29500)


def create_run(logs: DefaultLogsSpecs, run_id: str) -> RunDirectory:
    path = create_run_directory(logs, run_id)
    assert path is not None
    directory = RunDirectory.acquire(path)
    directory.write(RunRecord(run_id, ROUND, frozenset({2})))
    return directory


def test_a_run_counts_as_abandoned_only_after_its_agent_has_crashed(tmp_path: Path) -> None:
    logs = DefaultLogsSpecs(str(tmp_path))
    running, crashed = create_run(logs, "job"), create_run(logs, "job_2")
    assert list(abandoned_runs(logs, "job")) == [], "its agent is still running"
    crashed.release()
    assert list(abandoned_runs(logs, "job")) == [], "job_2 is a different run"
    ((directory, record),) = abandoned_runs(logs, "job_2")
    assert record == RunRecord("job_2", ROUND, frozenset({2}))
    directory.close()
    assert list(abandoned_runs(logs, "job_2")) == [], "the run ended gracefully"
    running.close()


def test_a_run_with_a_truncated_record_is_not_listed_as_abandoned(tmp_path: Path) -> None:
    logs = DefaultLogsSpecs(str(tmp_path))
    directory = create_run(logs, "job")
    (directory.path / "agent.json").write_text('{"run_id": "jo')
    directory.release()
    assert list(abandoned_runs(logs, "job")) == []


def test_a_run_directory_that_is_a_symlink_group_writable_or_owned_by_another_user_is_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "elsewhere").mkdir()
    linked = create_run(DefaultLogsSpecs(str(tmp_path / "elsewhere")), "job")
    linked.release()
    logs = DefaultLogsSpecs(str(tmp_path / "logs"))
    directory = create_run(logs, "job")
    directory.release()
    (tmp_path / "logs" / "job_link").symlink_to(linked.path)
    directory.path.chmod(0o770)
    assert list(abandoned_runs(logs, "job")) == [], "one is a symlink, and the other is group-writable"
    directory.path.chmod(0o700)
    with monkeypatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: directory.path.stat().st_uid + 1)
        assert list(abandoned_runs(logs, "job")) == [], "it belongs to another user"
    ((found, _),) = abandoned_runs(logs, "job")
    found.close()


def test_a_run_that_ends_just_before_it_is_locked_is_unlocked_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    logs = DefaultLogsSpecs(str(tmp_path))
    running = create_run(logs, "job")
    acquire = RunDirectory.acquire

    def acquire_after_the_end(path: Path) -> RunDirectory:
        running.close()
        return acquire(path)

    monkeypatch.setattr(RunDirectory, "acquire", acquire_after_the_end)
    assert list(abandoned_runs(logs, "job")) == []
    acquire(running.path).release()  # raises if the directory is still locked
