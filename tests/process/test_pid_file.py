"""``PidFile``, which atomically writes the PID of a worker to a file and removes the file afterward."""

from __future__ import annotations

from pathlib import Path

import pytest

from procguard.errors import UsageError
from procguard.process.pid_file import PidFile


def test_pid_file_exists_between_write_and_remove(tmp_path: Path) -> None:
    file = PidFile("w0", tmp_path / "pid")
    file.prepare()
    assert not (tmp_path / "pid").exists()
    file.write(7)
    assert (tmp_path / "pid").read_text() == "7\n"
    file.remove(7)
    file.remove(7)
    assert list(tmp_path.iterdir()) == []


def test_remove_keeps_a_pid_file_that_contains_a_different_pid(tmp_path: Path) -> None:
    file = PidFile("w0", tmp_path / "pid")
    file.write(7)
    file.remove(8)
    assert (tmp_path / "pid").read_text() == "7\n"


def test_abandoning_a_prepared_write_removes_the_temporary_file_and_keeps_the_old_pid_file(
    tmp_path: Path,
) -> None:
    (tmp_path / "pid").write_text("1234\n")
    file = PidFile("w0", tmp_path / "pid")
    file.prepare()
    file.remove_temp_file()
    assert [path.name for path in tmp_path.iterdir()] == ["pid"]


def test_pid_file_in_a_missing_directory_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"w0: pid_file: .* writable directory"):
        PidFile("w0", tmp_path / "missing" / "pid").prepare()
