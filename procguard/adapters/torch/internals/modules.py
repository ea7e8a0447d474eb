"""The private attributes in which an ``nn.Module`` keeps its children, parameters, buffers and hooks."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Any

from torch.nn.modules.batchnorm import _NormBase
from torch.nn.utils.prune import BasePruningMethod

WRAPPER_ATTRS = ("_orig_mod", "_checkpoint_wrapped_module")
"""The attributes in which ``torch.compile`` and ``checkpoint_wrapper`` hold the module that they wrap."""
EXTRA_STATE_SUFFIX = "_extra_state"
"""Ends the key under which a state dict holds the result of ``get_extra_state``."""
PRUNED_SUFFIXES = ("_orig", "_mask")
"""The suffixes of the parameter and the buffer that replace a pruned parameter in a state dict."""
STATE_DICT_METHODS = ("state_dict", "_save_to_state_dict", "get_extra_state")
NormBase = _NormBase
buffers_of: Callable[[Any], dict[str, Any]] = attrgetter("_buffers")
"""Returns a module's own buffers by name, without the cost of ``Module.__getattr__``."""
children_of: Callable[[Any], dict[str, Any]] = attrgetter("_modules")
own_parameters_of: Callable[[Any], dict[str, Any]] = attrgetter("_parameters")
non_persistent_names_of: Callable[[Any], set[str]] = attrgetter("_non_persistent_buffers_set")
registries_of: Callable[[Any], tuple[Any, ...]] = attrgetter(
    "_modules",
    "_parameters",
    "_buffers",
    "_non_persistent_buffers_set",
    "_state_dict_hooks",
    "_state_dict_pre_hooks",
)
"""Returns the containers that decide a module's state dict, unless it overrides ``STATE_DICT_METHODS``."""


def parameter_ids(module: Any) -> set[int]:
    """Return the IDs of a model's parameters, and possibly that of None, without a Python call for each."""
    modules = [module]
    seen = {id(module), id(None)}
    for parent in modules:
        for child in parent._modules.values():
            if id(child) not in seen:
                seen.add(id(child))
                modules.append(child)
    return {id(parameter) for submodule in modules for parameter in submodule._parameters.values()}


def has_state_dict_hooks(module: Any) -> bool:
    return bool(module._state_dict_hooks or module._state_dict_pre_hooks)


def hooks_of(module: Any) -> list[Any]:
    """Return the forward and backward hooks of one module, and the gradient hooks of its own parameters."""
    tables = [
        module._forward_pre_hooks,
        module._forward_hooks,
        module._backward_pre_hooks,
        module._backward_hooks,
    ]
    for parameter in module.parameters(recurse=False):
        tables += [parameter._backward_hooks, parameter._post_accumulate_grad_hooks]
    return [hook for table in tables if table for hook in table.values()]


def non_persistent_buffers(module: Any) -> dict[str, Any]:
    return {name: module._buffers.get(name) for name in sorted(module._non_persistent_buffers_set)}


def pruned_names(module: Any) -> list[str]:
    """Return the names under which ``torch.nn.utils.prune`` computes a module's masked parameters."""
    hooks = module._forward_pre_hooks.values()
    return [hook._tensor_name for hook in hooks if isinstance(hook, BasePruningMethod)]
