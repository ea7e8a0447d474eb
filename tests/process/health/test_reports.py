"""``FailureReports``, which stores a JSON report for each worker failure, in a directory or in memory."""

from __future__ import annotations

import json
import os
import stat
from pathlib import Path

import pytest

from procguard.guard.monitoring.reports import FailureReports, host_load_and_memory


def test_report_is_written_to_a_timestamped_json_file_that_only_its_owner_can_read(tmp_path: Path) -> None:
    path = FailureReports(tmp_path / "failures").add("w-1", 1_800_000_000.25, {"cause": "died"})
    assert path is not None
    assert path.name == "20270115T080000.250000Z-w-1.json"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert json.loads(path.read_text()) == {
        "version": 1,
        "worker_id": "w-1",
        "at": 1_800_000_000.25,
        "time": "2027-01-15T08:00:00.250000+00:00",
        "cause": "died",
    }
    assert [each.name for each in path.parent.iterdir()] == [path.name]


def test_newest_report_of_each_worker_is_found_after_the_directory_is_reopened(tmp_path: Path) -> None:
    reports = FailureReports(tmp_path)
    for at, worker_id in enumerate(["a", "b", "a-b", "a"]):
        reports.add(worker_id, float(at), {"number": at})
    for seen_by in (reports, FailureReports(tmp_path)):
        assert [(seen_by.newest(name) or {}).get("number") for name in ("a", "b", "a-b", "c")] == [
            3,
            1,
            2,
            None,
        ]


def test_oldest_reports_are_deleted_when_their_number_exceeds_the_limit(tmp_path: Path) -> None:
    reports = FailureReports(tmp_path, count_max=3)
    (tmp_path / "notes.txt").write_text("mine")
    for at in range(10):
        reports.add("w", float(at), {})
    assert len(list(tmp_path.glob("*.json"))) == 3
    assert (reports.newest("w") or {})["at"] == 9.0
    assert (tmp_path / "notes.txt").exists()


def test_without_a_directory_the_latest_report_is_kept_in_memory() -> None:
    reports = FailureReports(None)
    assert reports.add("w", 1.0, {}) is None
    assert reports.add("w", 2.0, {}) is None
    assert (reports.newest("w") or {})["at"] == 2.0
    reports.forget("w")
    assert reports.newest("w") is None


def test_report_stays_in_memory_if_its_file_cannot_be_written(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "failures").touch()
    reports = FailureReports(tmp_path / "failures")
    assert reports.add("w", 1.0, {}) is None
    assert (reports.newest("w") or {})["at"] == 1.0
    (tmp_path / "failures").unlink()
    assert reports.add("w", 2.0, {}) is not None
    assert (reports.newest("w") or {})["at"] == 2.0
    assert "failure report for w" in caplog.text


def test_full_disk_leaves_no_partial_report_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_enospc(path: str, target: Path) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "replace", raise_enospc)
    assert FailureReports(tmp_path).add("w", 1.0, {}) is None
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("content", ["", "[]", "{", "null"])
def test_invalid_report_file_is_ignored(content: str, tmp_path: Path) -> None:
    (tmp_path / "20270115T080000.250000Z-w.json").write_text(content)
    assert FailureReports(tmp_path).newest("w") is None


def test_host_load_and_memory_returns_plausible_memory_sizes_and_is_json_serializable() -> None:
    seen = host_load_and_memory()
    assert seen is not None
    assert 0 < seen["memory_available_bytes"] <= seen["memory_bytes"]
    json.dumps(seen)


def test_reports_are_listed_newest_first_and_found_by_their_id(tmp_path: Path) -> None:
    reports = FailureReports(tmp_path)
    for at, worker_id in enumerate(["a", "b", "a"]):
        reports.add(worker_id, float(at), {"status": "failed", "text": f"no. {at}", "stderr": "x"})
    (tmp_path / "99990101T000000.000000Z-x.json").write_text("not ours")
    for _ in range(2):  # The second listing is served from the cache of report summaries.
        listed = reports.latest_summaries(10)
        assert [(one["worker_id"], one["text"]) for one in listed] == [
            ("a", "no. 2"),
            ("b", "no. 1"),
            ("a", "no. 0"),
        ]
    assert reports.latest_summaries(1) == listed[:1]
    assert "stderr" not in listed[0]
    found = reports.find(listed[1]["id"])
    assert found is not None
    assert (found["id"], found["worker_id"], found["stderr"]) == (listed[1]["id"], "b", "x")


def test_lookup_by_report_id_returns_none_for_path_traversal_and_malformed_ids(tmp_path: Path) -> None:
    (tmp_path / "secret.json").write_text('{"key": 1}')
    reports = FailureReports(tmp_path / "failures")
    assert reports.latest_summaries(10) == []
    reports.add("w", 1.0, {})
    for wrong in (
        "../secret",
        str(tmp_path / "secret"),
        "",
        ".",
        "w",
        "\0",
        "a/../" + reports.latest_summaries(1)[0]["id"],
    ):
        assert reports.find(wrong) is None


def test_without_a_directory_each_workers_latest_report_is_listed() -> None:
    reports = FailureReports(None)
    reports.add("w", 1.0, {})
    reports.add("v", 2.0, {"text": "why"})
    assert [one["worker_id"] for one in reports.latest_summaries(10)] == ["v", "w"]
    assert (reports.find(reports.latest_summaries(1)[0]["id"]) or {})["text"] == "why"
