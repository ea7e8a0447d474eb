"""Parsing a worker's settings from a Python dict, and checking its paths against the local file system."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from procguard.config.worker import WorkerConfig, error_file_of, parse_worker
from procguard.errors import UsageError
from procguard.guard.config.worker_requirements import unmet_requirements
from tests.permissions import deny_access

COMMAND = {"command": "sleep 1"}


def test_parse_worker_converts_a_dict_to_a_worker_config_and_passes_a_config_through() -> None:
    worker = parse_worker(
        "a", {"command": "sleep '1 2'", "max_restarts": 0, "depends_on": ["b"], "stop_timeout": 3}
    )
    assert worker == WorkerConfig(
        worker_id="a", command=("sleep", "1 2"), max_restarts=0, depends_on=("b",), stop_timeout=3.0
    )
    assert parse_worker("a", worker) is worker
    assert parse_worker("a", {"worker_id": "a", **COMMAND}).worker_id == "a"


def test_backslash_continuations_in_a_command_are_joined_as_in_a_shell() -> None:
    command = """python3 train.py \\\n  --lr 3 \\\n  --name "a \\\nb\\\\" 'c \\\nd' \\\n"""
    words = ("python3", "train.py", "--lr", "3", "--name", "a b\\", "c \\\nd")
    assert parse_worker("a", {"command": command}).command == words


@pytest.mark.parametrize(
    ("worker_id", "config", "message"),
    [
        ("a", {}, "a: command is missing; write command: python train.py"),
        (
            "a",
            {**COMMAND, "pidfile": "x"},
            "a: pidfile = 'x' is not a key of a worker; did you mean pid_file?",
        ),
        (
            "a",
            {"worker_id": "b", **COMMAND},
            "a: the configuration has worker_id = 'b'",
        ),
        (
            "a b",
            COMMAND,
            "a b: worker_id = 'a b'",
        ),
        ("-a", COMMAND, "-a: worker_id = '-a'"),
        ("a", 5, "got int"),
        ("a", {"command": ("x\0",)}, "NUL"),
        ("a", {**COMMAND, "env": {"A": "\0"}}, "NUL character in A"),
        ("a", {**COMMAND, "worker_type": 5}, "worker_type = 5"),
    ],
)
def test_invalid_settings_are_rejected(worker_id: str, config: Any, message: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse_worker(worker_id, config)
    assert message in str(caught.value)


def test_all_errors_are_reported_together() -> None:
    with pytest.raises(UsageError) as caught:
        parse_worker("a", {"comand": "x", "max_restarts": -1})
    assert len(str(caught.value).splitlines()) == 3


# --- path checks


def path_errors(tmp_path: Path, **settings: Any) -> list[tuple[str, str]]:
    """Return the key and the explanation of each path check that fails for these worker settings."""
    worker = parse_worker("a", {**COMMAND, "working_dir": str(tmp_path), **settings})
    return [(found.key, found.explanation) for found in unmet_requirements(worker)]


def test_path_checks_create_no_files_or_directories(tmp_path: Path) -> None:
    """A log file's directory need not exist yet, but a missing directory for the PID file is reported."""
    assert path_errors(tmp_path, pid_file=f"{tmp_path}/a.pid", log_file="logs/today/a.log") == []
    assert list(tmp_path.iterdir()) == []
    [(key, phrase)] = path_errors(tmp_path, pid_file="run/a.pid")
    assert (key, f"{tmp_path}/run does not exist" in phrase) == ("pid_file", True)


def test_executable_is_looked_up_in_the_workers_own_working_dir_and_path_variable(tmp_path: Path) -> None:
    """A program that is not found there, or is not executable, is reported."""
    program = tmp_path / "bin" / "mine"
    program.parent.mkdir()
    program.write_text("#!/bin/sh\n")
    [(key, phrase)] = path_errors(tmp_path, command="bin/mine")
    assert (key, "not executable; run chmod +x" in phrase) == ("command", True)
    program.chmod(0o755)
    assert path_errors(tmp_path, command="bin/mine") == []
    assert path_errors(tmp_path, command="mine", env={"PATH": str(program.parent)}) == []
    [(key, phrase)] = path_errors(tmp_path, command="mine")
    assert "not found in PATH" in phrase
    [(key, phrase)] = path_errors(tmp_path, command="./bin")
    assert "not executable" in phrase


def test_a_working_dir_that_is_missing_or_not_a_directory_is_reported(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("")
    assert "not a directory" in dict(path_errors(tmp_path, working_dir=str(file)))["working_dir"]
    [(key, phrase)] = path_errors(tmp_path, working_dir=str(tmp_path / "no"))
    assert (key, phrase.startswith("does not exist")) == ("working_dir", True)


def test_pid_or_log_file_path_that_is_a_directory_or_is_under_a_regular_file_is_reported(
    tmp_path: Path,
) -> None:
    (tmp_path / "file").write_text("")
    found = path_errors(tmp_path, pid_file="file/a.pid", log_file=".")
    assert [key for key, _ in found] == ["pid_file", "log_file"]
    assert "file is not a directory" in found[0][1]
    assert found[1][1] == "is a directory; specify a file"


@pytest.mark.skipif(os.geteuid() == 0, reason="root may write anywhere")
def test_pid_file_in_a_read_only_directory_is_reported(tmp_path: Path) -> None:
    tmp_path.chmod(0o500)
    [(key, phrase)] = path_errors(tmp_path, pid_file="a.pid")
    assert (key, "not writable" in phrase) == ("pid_file", True)


def test_paths_inside_a_directory_without_access_permission_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shut = tmp_path / "shut"
    deny_access(shut, monkeypatch)
    [(key, phrase)] = path_errors(tmp_path, working_dir=str(shut / "job"))
    assert (key, "permissions" in phrase) == ("working_dir", True)
    found = path_errors(tmp_path, command="shut/train", pid_file="shut/a.pid", log_file="shut/logs/a.log")
    assert [key for key, _ in found] == ["command", "pid_file", "log_file"]
    assert found[0][1].startswith("starts with shut/train, which")


def test_stderr_path_is_derived_from_the_log_path() -> None:
    assert error_file_of(Path("logs/w0.log")) == Path("logs/w0.err")
    assert error_file_of(Path("logs/w0.err")) == Path("logs/w0.err.err")
    assert error_file_of(Path("w0")) == Path("w0.err")
