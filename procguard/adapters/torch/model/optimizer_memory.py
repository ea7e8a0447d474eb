"""Keeps an optimizer's ``load_state_dict`` from taking more device memory than its training does.

PyTorch converts all state to the dtype and device of its parameter. bitsandbytes first copies all of it, and
moves paged state to the device, where it is no longer paged.

``load_optimizer_state`` calls ``move_to_paged_memory``, adds the saved tensors to an ``AdoptedTensors``, and
calls ``load_state_dict`` inside ``with`` that object. The optimizer then keeps those tensors as they are.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer
from torch.overrides import TorchFunctionMode

from procguard.adapters.torch import internals


def is_paged(optimizer: Any) -> bool:
    """Return whether an optimizer keeps its state in unified memory, which PyTorch sees as host memory."""
    return _is_bitsandbytes(optimizer) and bool(optimizer.is_paged)


class AdoptedTensors(TorchFunctionMode):
    """While this mode is active, copying one of its tensors or moving it to its parameter does nothing."""

    def __init__(self) -> None:
        super().__init__()
        self._uncopied: set[int] = set()
        self._unmoved: dict[int, torch.device] = {}

    def add(self, optimizer: Any, parameter: torch.Tensor, saved: Any, *, is_placed: bool) -> None:
        """Add a parameter's saved state. What is skipped depends on the optimizer's ``load_state_dict``:

        - That of bitsandbytes: the copy, and for paged state also the move.
        - PyTorch's: the ``to`` call for a tensor on the right device, which would still cast its dtype.
        - Any other: nothing, because it may rely on its copies.

        ``is_placed`` means that each tensor is already on the kind of device from which it was saved.
        """
        kind = type(optimizer)
        for tensor in internals.tree_leaves(saved):
            if not isinstance(tensor, torch.Tensor):
                continue
            is_scalar = tensor.ndim == 0  # such as the step counter
            if _is_bitsandbytes(optimizer) and not is_scalar:
                self._uncopied.add(id(tensor))
                if getattr(tensor, "is_paged", False):
                    self._unmoved[id(tensor)] = parameter.device
            elif kind.load_state_dict is Optimizer.load_state_dict:
                # Another ``state_dict`` may have returned host copies of tensors on the device.
                is_on_training_device = is_placed and kind.state_dict is Optimizer.state_dict
                if is_on_training_device or (not is_scalar and tensor.device == parameter.device):
                    self._unmoved[id(tensor)] = parameter.device

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if function is torch.Tensor.__deepcopy__ and id(args[0]) in self._uncopied:
            return args[0]
        if function is torch.Tensor.to and id(args[0]) in self._unmoved:
            target = args[1] if len(args) > 1 else kwargs.get("device")
            if isinstance(target, torch.device) and target == self._unmoved[id(args[0])]:
                return args[0]
        return function(*args, **kwargs)


def move_to_paged_memory(optimizer: Any, saved: dict[torch.Tensor, Any]) -> None:
    """Replace tensors in each parameter's ``saved`` state with the buffers that a first step would page."""
    optimizer.check_overrides()
    for group_index, group in enumerate(optimizer.param_groups):
        for index, parameter in enumerate(group["params"]):
            if not saved.get(parameter):
                continue
            # bitsandbytes never frees a paged buffer, so allocate only if the parameter has none.
            live = optimizer.state.get(parameter)
            if not live:
                optimizer.init_state(group, parameter, group_index, index)
                live = optimizer.state.pop(parameter)
            _fill_paged_buffers(live, saved[parameter])


def _fill_paged_buffers(live: dict[str, Any], saved: dict[str, Any]) -> None:
    for name, value in saved.items():
        buffer: Any = live.get(name)
        if isinstance(value, dict):  # ``state_dict`` nests the tensors to hide them from FSDP
            _fill_paged_buffers(live, value)
        elif getattr(buffer, "is_paged", False) and (buffer.shape, buffer.dtype) == (
            value.shape,
            value.dtype,
        ):
            saved[name] = buffer.copy_(value)


def _is_bitsandbytes(optimizer: Any) -> bool:
    return all(hasattr(optimizer, name) for name in ("is_paged", "init_state", "check_overrides"))
