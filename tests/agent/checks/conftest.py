"""A stub NVML library, which the real ``nvidia-ml-py`` binding loads."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def nvml_library(tmp_path_factory):
    if not shutil.which("cc"):
        pytest.skip("needs a C compiler")
    path = tmp_path_factory.mktemp("nvml") / "libnvidia-ml.so.1"
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-o", path, Path(__file__).with_name("nvml_stub.c")], check=True
    )
    return path


@pytest.fixture
def nvml(nvml_library, tmp_path, monkeypatch):
    """Give subprocesses the stub, and return a function that sets its answers."""
    monkeypatch.setenv("LD_LIBRARY_PATH", str(nvml_library.parent), prepend=":")
    monkeypatch.setenv("NVML_STUB", str(tmp_path))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr("procguard.agent.checks.hardware.NVML", str(nvml_library))

    def set_answers(answers, directory=tmp_path):
        directory.mkdir(exist_ok=True)
        for name, value in answers.items():
            (directory / name).write_text(str(value))

    return set_answers


@pytest.fixture
def without_torch(tmp_path, monkeypatch):
    """Spare the subprocesses an import that takes seconds: ``python -m`` searches the working directory."""
    (tmp_path / "torch.py").write_text("raise ImportError('no torch here')")
    monkeypatch.chdir(tmp_path)
