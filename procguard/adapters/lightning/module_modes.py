"""Saves the modes of a model's layers, which fine-tuning callbacks change but ``state_dict`` omits."""

from __future__ import annotations

from torch import nn

MODES = ("training", "track_running_stats")


def read_modes(model: nn.Module) -> dict[str, bool]:
    return {
        f"{mode} {name}": bool(vars(module)[mode])
        for name, module in model.named_modules()
        for mode in MODES
        if mode in vars(module)
    }


def load_modes(model: nn.Module, modes: dict[str, bool]) -> None:
    """Restore the result of ``read_modes``.

    Does not call ``train()``, because an override may change weights that were loaded with the modes.
    """
    for name, module in model.named_modules():
        for mode in MODES:
            if (value := modes.get(f"{mode} {name}")) is not None:
                setattr(module, mode, value)
