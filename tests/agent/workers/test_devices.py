"""How the launcher finds and counts the visible GPUs, tested with a fake NVML library that reports four."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from procguard.agent.workers import devices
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
    ("visible_devices", "expected"),
    [("3, 1", ["3", "1"]), ("", []), ("-1", []), ("0,7,1", ["0"]), ("GPU-a,GPU-b", ["GPU-a", "GPU-b"])],
)
def test_cuda_visible_devices_selects_gpus_up_to_the_first_invalid_entry(nvml, visible_devices, expected):
    assert devices.visible_gpus({"CUDA_VISIBLE_DEVICES": visible_devices}) == expected


def test_nproc_per_node_uses_the_nvml_gpu_count_and_raises_if_gpu_is_requested_without_a_driver(nvml):
    assert devices.count("auto", {}) == 4
    nvml.nvmlInit_v2 = lambda: 9  # NVML_ERROR_DRIVER_NOT_LOADED
    with pytest.raises(UsageError, match="--nproc-per-node"):
        devices.count("gpu", {})
