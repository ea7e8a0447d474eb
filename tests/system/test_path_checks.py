"""A path that cannot be checked does not count as missing, on any version of Python."""

from __future__ import annotations

import os
from types import SimpleNamespace

import pytest

from procguard.config.env_file import read_env_file
from procguard.system.files import exists, is_dir, is_file
from tests.permissions import deny_access


@pytest.mark.parametrize(
    "name", [".", "file", "link", "fifo", "missing", "file/below", "dangling", "loop", "nul\0"]
)
def test_an_accessible_path_gets_the_answers_of_the_standard_library(tmp_path, name):
    (tmp_path / "file").touch()
    os.mkfifo(tmp_path / "fifo")
    for link, target in {"link": "file", "dangling": "missing", "loop": "loop"}.items():
        (tmp_path / link).symlink_to(target)
    path = tmp_path / name
    assert (exists(path), is_dir(path), is_file(path)) == (path.exists(), path.is_dir(), path.is_file())


@pytest.mark.parametrize("check", [exists, is_dir, is_file])
def test_an_inaccessible_path_raises(tmp_path, monkeypatch, check):
    deny_access(tmp_path, monkeypatch)
    with pytest.raises(PermissionError):
        check(tmp_path / "file")


def test_an_inaccessible_env_file_is_not_reported_as_missing(tmp_path, monkeypatch):
    deny_access(tmp_path, monkeypatch)
    _, (problem,) = read_env_file(tmp_path / "job.env")
    assert "Permission denied" in problem


def test_a_resume_from_an_inaccessible_checkpoint_does_not_reset_the_data_position(tmp_path, monkeypatch):
    pytest.importorskip("torch")
    from procguard.adapters.torch.replicas.trainers.checkpoint_directory import resume_from

    positions = []
    deny_access(tmp_path, monkeypatch)
    with pytest.raises(PermissionError):
        resume_from(None, SimpleNamespace(load_state_dict=positions.append), tmp_path)
    assert positions == []
