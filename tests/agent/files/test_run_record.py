"""The run record of a killed agent is found only by an agent with the same run ID."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from procguard.agent.files.logs import DefaultLogsSpecs, run_folder
from procguard.agent.files.run_record import RunFolder, RunRecord, left_runs
from procguard.client.rendezvous.rounds import Node, Round

ROUND = Round(3, 1, 0, (Node("a", "127.0.0.1", 4),), "127.0.0.1", 29500)


def left(logs: DefaultLogsSpecs, run_id: str) -> RunFolder:
    path = run_folder(logs, run_id)
    assert path is not None
    folder = RunFolder.hold(path)
    folder.write(RunRecord(run_id, ROUND, frozenset({2})))
    return folder


def test_a_run_is_found_by_its_id_only_after_its_agent_has_exited(tmp_path: Path) -> None:
    logs = DefaultLogsSpecs(str(tmp_path))
    living, dead = left(logs, "job"), left(logs, "job_2")
    assert list(left_runs(logs, "job")) == [], "its agent lives"
    dead.let_go()
    assert list(left_runs(logs, "job")) == [], "the other one is no business of ours"
    ((folder, record),) = left_runs(logs, "job_2")
    assert record == RunRecord("job_2", ROUND, frozenset({2}))
    folder.close()
    assert list(left_runs(logs, "job_2")) == [], "it has ended in good order"
    living.close()


def test_a_truncated_run_record_is_ignored(tmp_path: Path) -> None:
    logs = DefaultLogsSpecs(str(tmp_path))
    folder = left(logs, "job")
    (folder.path / "agent.json").write_text('{"run_id": "jo')
    folder.let_go()
    assert list(left_runs(logs, "job")) == []


def test_a_directory_that_other_users_could_have_written_is_not_adopted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "elsewhere").mkdir()
    linked = left(DefaultLogsSpecs(str(tmp_path / "elsewhere")), "job")
    linked.let_go()
    logs = DefaultLogsSpecs(str(tmp_path / "logs"))
    folder = left(logs, "job")
    folder.let_go()
    (tmp_path / "logs" / "job_link").symlink_to(linked.path)
    folder.path.chmod(0o770)
    assert list(left_runs(logs, "job")) == [], "one is a link, and the group may write to the other"
    folder.path.chmod(0o700)
    with monkeypatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: folder.path.stat().st_uid + 1)
        assert list(left_runs(logs, "job")) == [], "it is another user's"
    ((found, _),) = left_runs(logs, "job")
    found.close()
