"""Records the devices of a rank's tensors, and finds their counterparts in a restarted rank.

A restart can give a rank another GPU, so a saved index counts only relative to the rank's *home* device.

The home device is the accelerator of the model's first parameter that is on one, or else the current one.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch

from procguard.snapshots.format import Devices

CPU = torch.device("cpu")


def record_devices(
    tensors: Iterable[tuple[str, torch.Tensor]], parameters: Iterable[torch.Tensor]
) -> Devices | None:
    """Describe where the keyed ``tensors`` are. Returns None if all are in host memory."""
    keys: dict[torch.device, list[str]] = {}
    for key, tensor in tensors:
        if not tensor.is_cpu:
            keys.setdefault(tensor.device, []).append(key)
    if not keys:
        return None
    of_model = _accelerator_of(parameters)
    return Devices(
        home=str(of_model or _current_device(next(iter(keys)).type)),
        holds_model=of_model is not None,
        keys={str(device): names for device, names in keys.items()},
    )


class DeviceMap:
    """Chooses the device of each saved tensor. ``parameters`` are those of the restarted model."""

    def __init__(self, saved: Devices | None, parameters: Iterable[torch.Tensor]) -> None:
        self._by_key: dict[str, torch.device] = {}
        if saved is not None:
            of_model = _accelerator_of(parameters)
            for name, keys in saved.keys.items():
                self._by_key |= dict.fromkeys(keys, _counterpart(name, saved, of_model))

    def device_of(self, key: str, live: Any) -> torch.device:
        """Return the device for a key. ``live`` is the script's value there, or its parameter."""
        of_live = live.device if isinstance(live, torch.Tensor) and not live.is_meta else CPU
        if not self._by_key:  # an earlier release or a job without accelerators has saved the state
            return of_live
        # The tensor was in host memory, as Adam's ``step`` is even if its parameter is on a GPU.
        if key not in self._by_key:
            return CPU
        # An accelerator that the restarted script has chosen wins. ``CPU`` may only mean that the script has
        # yet to create or move the tensor.
        return self._by_key[key] if of_live == CPU else of_live


def _counterpart(name: str, saved: Devices, of_model: torch.device | None) -> torch.device:
    """Return the device that is as far from the new home as ``name`` was from the saved home."""
    # If the model was on an accelerator and no longer is, the other tensors follow it to the CPU.
    home = of_model or (CPU if saved.holds_model else _current_device(name.partition(":")[0]))
    offset = _index_in(name) - _index_in(saved.home)
    if home.index is None or not offset:
        return home
    return torch.device(home.type, (home.index + offset) % getattr(torch, home.type).device_count())


def _index_in(name: str) -> int:
    """Parse the index of a device, whose type this PyTorch may not know."""
    return int(name.partition(":")[2] or 0)


def _accelerator_of(parameters: Iterable[torch.Tensor]) -> torch.device | None:
    return next((weight.device for weight in parameters if not (weight.is_cpu or weight.is_meta)), None)


def _current_device(kind: str) -> torch.device:
    backend: Any = getattr(torch, kind, None)
    if not (hasattr(backend, "is_available") and backend.is_available()):
        return CPU
    return torch.empty(0, device=kind).device
