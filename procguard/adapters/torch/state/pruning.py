"""Gives a restarted model the structure that ``torch.nn.utils.prune`` gave it during training.

Pruning renames a parameter ``weight`` to ``weight_orig``, adds the buffer ``weight_mask``, and registers a
hook that multiplies them. The hook is the same for every pruning method, so the saved mask is all it needs.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from torch import nn
from torch.nn.utils import prune

from procguard.adapters.torch import internals

pruned_names = internals.pruned_names


def prune_like(model: nn.Module, saved: Collection[str], saved_name: Callable[[str], str]) -> None:
    """Prune exactly the parameters that are pruned in a state dict with the keys ``saved``.

    ``ModelState.materialize`` calls this before it loads the values, so masks of ones suffice. ``saved_name``
    maps a parameter's name to its key in ``saved``.
    """
    places = {key: place for place, key in enumerate(saved)}
    for prefix, module in model.named_modules():
        path = f"{prefix}." if prefix else ""
        for name in pruned_names(module):
            if saved_name(path + name) in saved:  # the pruning has been made permanent
                prune.remove(module, name)
        for name, _ in list(module.named_parameters(recurse=False)):
            key = saved_name(path + name)
            if key not in saved and all(key + suffix in saved for suffix in internals.PRUNED_SUFFIXES):
                prune.identity(module, name)
        # Pruning moves a parameter behind the others, also if it has been made permanent since.
        parameters = internals.own_parameters_of(module)
        names = [name for name in parameters if saved_name(path + name) in places]
        ordered = sorted(names, key=lambda name: places[saved_name(path + name)])
        if ordered != names:
            for name in ordered:
                parameters[name] = parameters.pop(name)
