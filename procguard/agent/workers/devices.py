"""Counts a node's GPUs or CPU cores, to run one worker on each.

NVIDIA GPUs are counted through NVML, which omits devices that a container or cgroup denies access to. AMD
GPUs are listed in sysfs. For Intel's XPUs, torch is queried in a subprocess, to keep it out of the launcher.
"""

from __future__ import annotations

import ctypes
import subprocess
import sys
from collections.abc import Mapping
from itertools import takewhile
from pathlib import Path

from procguard.errors import UsageError
from procguard.system.kernel_calls import sched_getaffinity

NVML = "libnvidia-ml.so.1"
AMD_TOPOLOGY_DIR = Path("/sys/class/kfd/kfd/topology/nodes")
GPUS_MAX = 1024
TORCH_TIMEOUT_S = 120.0
_DEVICE_COUNT_PROGRAM = "import torch; print({}.device_count() if {}.is_available() else 0)"


def count(kind: str, environment: Mapping[str, str]) -> int:
    """Count the devices of kind ``gpu``, ``xpu`` or ``cpu``. ``auto`` prefers GPUs and falls back to CPUs.

    Raises:
        UsageError: there is no such device.
    """
    if kind in ("gpu", "auto") and (found := len(visible_gpus(environment))):
        return found
    # The listed devices may not exist, so they count only if the user has explicitly requested GPUs.
    if kind == "gpu" and (found := len(unverified_gpus(environment))):
        return found
    if kind == "xpu" and (found := _torch_device_count("torch.xpu")):
        return found
    if kind in ("cpu", "auto"):
        return len(sched_getaffinity())
    raise UsageError(
        f"--nproc-per-node: no {kind} is available. Use a number, or cpu for one worker per core."
    )


def visible_gpus(environment: Mapping[str, str]) -> list[str]:
    """The GPUs that workers can use, as entries for ``CUDA_VISIBLE_DEVICES``."""
    listed = environment.get("CUDA_VISIBLE_DEVICES")
    installed = _nvml_count()
    if not installed and AMD_TOPOLOGY_DIR.is_dir():
        installed = sum(_is_amd_gpu(node) for node in AMD_TOPOLOGY_DIR.iterdir())
        if (allowed := environment.get("ROCR_VISIBLE_DEVICES")) is not None:
            installed = len(_filter_visible(installed, allowed))
        listed = environment.get("HIP_VISIBLE_DEVICES", listed)
    return _filter_visible(installed, listed) if installed else []


def unverified_gpus(environment: Mapping[str, str]) -> list[str]:
    """Return a fallback list of GPUs, for containers in which NVML is unavailable.

    The list is taken from ``CUDA_VISIBLE_DEVICES``, without checking that the devices exist. If NVML does
    find a GPU, no fallback is needed and the list is empty.
    """
    return [] if _nvml_count() else _filter_visible(GPUS_MAX, environment.get("CUDA_VISIBLE_DEVICES", ""))


def _nvml_count() -> int:
    try:
        nvml = ctypes.CDLL(NVML)
    except OSError:
        return 0
    if nvml.nvmlInit_v2():
        return 0
    found = ctypes.c_uint()
    failed = nvml.nvmlDeviceGetCount_v2(ctypes.pointer(found))
    nvml.nvmlShutdown()
    return 0 if failed else found.value


def _is_amd_gpu(node: Path) -> bool:
    try:
        return "simd_count 0\n" not in (node / "properties").read_text(encoding="ascii")
    except OSError:
        return False


def _filter_visible(installed: int, listed: str | None) -> list[str]:
    """Apply a ``CUDA_VISIBLE_DEVICES``-style list. As in CUDA, parsing stops at the first invalid entry."""
    ordinals = [str(index) for index in range(installed)]
    if listed is None:
        return ordinals
    names = (name.strip() for name in listed.split(","))
    return list(takewhile(lambda name: name in ordinals or name.startswith(("GPU-", "MIG-")), names))


def _torch_device_count(module: str) -> int:
    program = _DEVICE_COUNT_PROGRAM.format(module, module)
    try:
        answer = subprocess.run(
            [sys.executable, "-c", program],
            capture_output=True,
            text=True,
            timeout=TORCH_TIMEOUT_S,
            check=True,
        )
        return int(answer.stdout)
    except (OSError, subprocess.SubprocessError, ValueError):
        return 0
