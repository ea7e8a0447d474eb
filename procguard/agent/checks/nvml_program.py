"""``python -m ... OUTPUT``: writes what NVML reports about each GPU, as JSON.

``Hardware`` runs this in a subprocess, because a faulty driver can block or crash its caller.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pynvml

from procguard.agent.checks.rules import Gpu

RECOVERY_ACTION_FIELD = 230
"""``NVML_FI_DEV_GET_GPU_RECOVERY_ACTION``, which drivers and bindings before 570 lack."""
_FAULTS = {
    pynvml.NVML_ERROR_GPU_IS_LOST: "it has fallen off the bus or is otherwise inaccessible",
    pynvml.NVML_ERROR_RESET_REQUIRED: "it requires a reset",
}


def _recovery_action(handle: Any) -> int:
    (field,) = pynvml.nvmlDeviceGetFieldValues(handle, [RECOVERY_ACTION_FIELD])
    if field.nvmlReturn != pynvml.NVML_SUCCESS:  # the value is then undefined, although the call succeeded
        raise pynvml.NVMLError(field.nvmlReturn)
    return int(field.value.uiVal)


def _read(index: int) -> Gpu:
    errors: list[int] = []

    def query(function: Callable[..., Any], *arguments: object) -> Any:
        try:
            return function(*arguments)
        except pynvml.NVMLError as error:
            errors.append(error.value)
            return None

    if (handle := query(pynvml.nvmlDeviceGetHandleByIndex, index)) is None:
        gpu = Gpu(
            is_denied=pynvml.NVML_ERROR_NO_PERMISSION in errors,
            is_unreachable=pynvml.NVML_ERROR_UNKNOWN in errors,
        )
    else:
        counter = pynvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED, pynvml.NVML_VOLATILE_ECC
        rows = query(pynvml.nvmlDeviceGetRemappedRows, handle)
        slots = range(query(pynvml.nvmlDeviceGetMaxMigDeviceCount, handle) or 0)
        devices = filter(None, (query(pynvml.nvmlDeviceGetMigDeviceHandleByIndex, handle, n) for n in slots))
        gpu = Gpu(
            query(pynvml.nvmlDeviceGetUUID, handle) or "",
            query(pynvml.nvmlDeviceGetName, handle) or "",
            recovery_action=query(_recovery_action, handle),
            uncorrectable_errors=query(pynvml.nvmlDeviceGetTotalEccErrors, handle, *counter),
            has_failed_remap=None if rows is None else bool(rows[3]),
            mig_devices=tuple(query(pynvml.nvmlDeviceGetUUID, device) or "" for device in devices),
        )
    return gpu._replace(fault=next((_FAULTS[code] for code in errors if code in _FAULTS), ""))


def _read_all() -> list[Gpu]:
    try:
        pynvml.nvmlInit()
    except pynvml.NVMLError_DriverNotLoaded:  # clusters often install the library on nodes without a GPU
        return []
    return [_read(index) for index in range(pynvml.nvmlDeviceGetCount())]


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(json.dumps(_read_all()), encoding="utf-8")
