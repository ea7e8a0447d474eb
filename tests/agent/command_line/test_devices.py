"""Counting the visible GPUs, with a fake NVML library."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from procguard.agent.command_line import devices
from procguard.errors import UsageError


@pytest.fixture
def nvml(monkeypatch, tmp_path):
    def get_count(pointer):
        pointer.contents.value = 4
        return 0

    library = SimpleNamespace(nvmlInit_v2=lambda: 0, nvmlDeviceGetCount_v2=get_count, nvmlShutdown=lambda: 0)
    monkeypatch.setattr(devices.ctypes, "CDLL", lambda name: library)
    monkeypatch.setattr(devices, "AMD_TOPOLOGY_DIR", tmp_path / "missing")
    return library


@pytest.mark.parametrize(
    ("listed", "expected"),
    [("3, 1", ["3", "1"]), ("", []), ("-1", []), ("0,7,1", ["0"]), ("GPU-a,GPU-b", ["GPU-a", "GPU-b"])],
)
def test_cuda_visible_devices_selects_gpus_up_to_the_first_invalid_entry(nvml, listed, expected):
    assert devices.visible_gpus({"CUDA_VISIBLE_DEVICES": listed}) == expected


def test_count_comes_from_nvml(nvml):
    assert devices.count("auto", {}) == 4
    nvml.nvmlInit_v2 = lambda: 9  # driver not loaded
    with pytest.raises(UsageError, match="--nproc-per-node"):
        devices.count("gpu", {})
