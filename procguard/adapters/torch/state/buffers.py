"""The buffers of a model that training has created, resized or set to None, such as a growing queue.

``ModelState`` stores the result of ``changed`` in each snapshot, and passes it to ``reshape`` before a resume
reads any tensor. At that time, a ``TensorNode`` (a shape and a dtype) stands in for each saved tensor.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from procguard.snapshots.format import TensorNode

RESHAPED_KEY = "reshaped_buffers"
"""The checkpoint entry with their names. Any other difference in a shape means that the model was edited."""


class BufferShapes:
    """Finds the buffers whose shapes have changed, and gives a restarted model those shapes."""

    def __init__(
        self, model: nn.Module, saved_name: Callable[[str], str], buffers: Mapping[str, torch.Tensor]
    ) -> None:
        self._model = model
        self._saved_name = saved_name
        self._initial = _shapes(buffers)

    def changed(self, saved_keys: Mapping[str, Any], buffers: Mapping[str, torch.Tensor]) -> list[str]:
        """Return the names of the changed buffers that are in the state dict, or that no longer exist."""
        now = _shapes(buffers)
        names = {name for name, _ in self._initial.items() ^ now.items()}
        return sorted(name for name in names if name in saved_keys or name not in now)

    def reshape(self, names: Iterable[str], saved: Mapping[str, Any]) -> None:
        """Give these buffers the form that their placeholders have in ``saved``."""
        # Below a wrapper, several modules have the same saved name. The innermost one comes last.
        modules = {
            self._saved_name(f"{path}.".lstrip(".")): module for path, module in self._model.named_modules()
        }
        for name in names:
            key = name.rpartition(".")[2]
            if (module := modules.get(name.removesuffix(key))) is None:
                continue
            node = saved.get(name)
            live = getattr(module, key, None)
            # Without a saved tensor, training had removed the buffer or set it to None.
            if not isinstance(node, TensorNode):
                if isinstance(live, torch.Tensor):
                    setattr(module, key, None)
            elif live is None or list(live.shape) != node.shape:
                device = next(
                    (tensor.device for tensor in (live, *self._model.parameters()) if tensor is not None),
                    None,
                )
                module.register_buffer(
                    key, torch.empty(node.shape, dtype=getattr(torch, node.dtype), device=device)
                )


def _shapes(buffers: Mapping[str, torch.Tensor]) -> dict[str, tuple[int, ...]]:
    return {name: tuple(buffer.shape) for name, buffer in buffers.items() if not is_lazy(buffer)}
