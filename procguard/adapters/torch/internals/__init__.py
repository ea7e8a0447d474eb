"""All uses of PyTorch's private API, of garbage collector searches and of stack frames in this adapter.

``ddp`` and ``loaders`` hold those of ``DistributedDataParallel`` and ``DataLoader``.
``tests/adapters/torch/test_internals.py`` checks this package against each supported PyTorch version.
"""

from __future__ import annotations

import ast
import ctypes
import dis
import gc
import linecache
import sys
import threading
import traceback
import weakref
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import lru_cache
from itertools import filterfalse, repeat
from operator import attrgetter
from types import FrameType
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils.prune import BasePruningMethod
from torch.utils import _pytree
from torch.utils.data import _utils

T = TypeVar("T")
STATEMENT_CACHE_SIZE = 256
WRAPPER_ATTRS = ("_orig_mod", "_checkpoint_wrapped_module")
"""The attributes in which ``torch.compile`` and ``checkpoint_wrapper`` hold the module that they wrap."""
EXTRA_STATE_SUFFIX = "_extra_state"
"""Ends the key under which a state dict holds the result of ``get_extra_state``."""
COMPILED_MODULE = "torch._dynamo.eval_frame", "OptimizedModule"
"""The module and the name of the class that ``torch.compile`` returns."""
_parsing = threading.RLock()
"""Some Python 3.11 releases raise ``SystemError`` if two threads build a syntax tree concurrently."""

NormBase = _NormBase
tree_leaves = _pytree.tree_leaves
pin_memory = _utils.pin_memory.pin_memory
copy_all = torch._foreach_copy_
scale_all = torch._foreach_mul_
divide_all = torch._foreach_div_
zero_all = torch._foreach_zero_
norms_of_all = torch._foreach_norm
outside_of_dynamo: Callable[[T], T] = torch._disable_dynamo
"""Like ``torch.compiler.disable``, but imports Dynamo only when the function is called."""
referrers = gc.get_referrers
referents = gc.get_referents
current_backward = torch._C._current_graph_task_id
"""Returns the ID of the innermost running backward pass, or -1."""
current_autograd_node = torch._C._current_autograd_node
queue_backward_callback = torch.autograd.Variable._execution_engine.queue_callback
version_of: Callable[[torch.Tensor], int] = attrgetter("_version")
"""Returns a counter that in-place operations on a tensor increment."""
buffers_of: Callable[[Any], dict[str, Any]] = attrgetter("_buffers")
"""Returns a module's own buffers by name, without the cost of ``Module.__getattr__``."""
base_of: Callable[[torch.Tensor], Any] = attrgetter("_base")
"""Returns the tensor of which a tensor is a view, or None."""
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
STATE_DICT_METHODS = ("state_dict", "_save_to_state_dict", "get_extra_state")
flatten_all = torch._utils._flatten_dense_tensors


class GraphSplittingModule(torch.nn.Module):
    """Makes ``torch.compile`` split this module's graph into buckets, as it does for PyTorch's DDP.

    A single graph would return all gradients together, at the end of the backward pass.
    """

    bucket_bytes_cap = 0
    """Dynamo reads this attribute of the active DDP module. 0 leaves the graph whole."""

    def split_graphs(self, bucket_bytes: float) -> None:
        from torch._dynamo import eval_frame

        # Dynamo looks for a DDP module as it enters a frame, so it must begin to trace below ``__call__``.
        # ``torch.compiler.disable`` would break the graph of a compiled function that calls this module.
        eval_frame.skip_code(GraphSplittingModule.__call__.__code__)
        self.bucket_bytes_cap = max(int(bucket_bytes), dist._DEFAULT_FIRST_BUCKET_BYTES)

    @contextmanager
    def splitting_graphs(self) -> Iterator[None]:
        """Split the graphs of a framework that calls the wrapped module directly."""
        ddp: Any = DistributedDataParallel
        before = ddp._active_ddp_module
        ddp._active_ddp_module = self if self.bucket_bytes_cap else before
        try:
            yield
        finally:
            ddp._active_ddp_module = before

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        # Dynamo would try to compile any helper that this frame calls, including ``splitting_graphs``.
        ddp: Any = DistributedDataParallel
        if torch.compiler.is_dynamo_compiling() or not self.bucket_bytes_cap or ddp._active_ddp_module:
            return super().__call__(*args, **kwargs)
        ddp._active_ddp_module = self
        try:
            return super().__call__(*args, **kwargs)
        finally:
            ddp._active_ddp_module = None


def stream_ids(device: torch.device) -> Iterator[int]:
    """Return an iterator whose next item identifies the current stream. It runs no Python code."""
    if device.type != "cuda":
        return repeat(-1)
    return map(torch._C._cuda_getCurrentRawStream, repeat(device.index))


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


PRUNED_SUFFIXES = ("_orig", "_mask")
"""Of the parameter and the buffer that replace a pruned parameter in a state dict."""


def pruned_names(module: Any) -> list[str]:
    """Return the names under which ``torch.nn.utils.prune`` computes a module's masked parameters."""
    hooks = module._forward_pre_hooks.values()
    return [hook._tensor_name for hook in hooks if isinstance(hook, BasePruningMethod)]


def is_optimizer_key(name: str) -> bool:
    """Return whether an optimizer's attribute is in its state dict, or is PyTorch's own bookkeeping."""
    return name in ("state", "param_groups", "defaults", "step") or name.startswith(
        ("_optimizer_", "_opt_called", "_zero_grad_", "_warned_", "_step_")
    )


def custom_device_type() -> str:
    """Return the name of the device type that an extension has registered, such as ``npu``."""
    return str(torch._C._get_privateuse1_backend_name())


def shard_and_spec(dtensor: Any) -> tuple[torch.Tensor, Any]:
    return dtensor._local_tensor, dtensor._spec


def fsdp1_shard(module: Any) -> Any:
    """Return this rank's part of the flat parameter of an FSDP1 wrapper, or None if it has none."""
    handle = vars(module).get("_handle")
    return None if handle is None else getattr(handle.flat_param, "_local_shard", handle.flat_param)


def is_fsdp1_flattened(tensor: torch.Tensor) -> bool:
    return getattr(tensor, "_fsdp_flattened", False)


def is_fsdp1_view(value: Any) -> bool:
    """FSDP1 gives a module views of its flat parameter, as plain attributes."""
    return isinstance(value, torch.Tensor) and (
        is_fsdp1_flattened(value) or getattr(value._base, "_is_flat_param", False)
    )


def reshard_fsdp1(module: Any) -> None:
    from torch.distributed.fsdp._runtime_utils import _reshard

    handle = vars(module).get("_handle")
    if handle and hasattr(handle.flat_param, "_full_param_padded") and not handle.needs_unshard():
        _reshard(module, handle, True)


def is_fsdp_module(module: Any) -> bool:
    return hasattr(module, "_get_fsdp_state")


def fsdp_parameter_groups(module: Any) -> list[Any]:
    state = module._get_fsdp_state()
    groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
    return [group for group in groups if group is not None]


def fsdp_parameters(group: Any) -> list[Any]:
    # FSDP's ``sharded_param`` references are stale from a load by assignment until the next forward pass.
    return [getattr(param._module_info.module, param._module_info.param_name) for param in group.fsdp_params]


def unscales_gradients_itself(optimizer: Any) -> bool:
    return bool(getattr(optimizer, "_step_supports_amp_scaling", False))


SCHEDULE_ATTRS = ("_milestones", "_schedule_phases")
"""Where ``SequentialLR`` and ``OneCycleLR`` keep their constructor's arguments."""


def nested_schedulers(scheduler: Any) -> list[Any]:
    return list(vars(scheduler).get("_schedulers", ()))


def last_phase(state: Mapping[str, Any]) -> tuple[int, Mapping[str, Any]] | None:
    """For the state dict of a ``SequentialLR``, return the first step and the state of its last scheduler."""
    if not (state.get("_milestones") and state.get("_schedulers")):
        return None
    return int(state["_milestones"][-1]), state["_schedulers"][-1]


def set_last_lr(scheduler: Any, rates: list[Any]) -> None:
    scheduler._last_lr = rates


def is_split_by_node(dataset: Any) -> bool:
    """Return whether ``dataset`` comes from ``datasets.distributed.split_dataset_by_node``."""
    return bool(getattr(dataset, "_distributed", None))


def keep_worker_queues_open(iterator: Any) -> None:
    """Let a ``DataLoader`` iterator that is in a reference cycle stop its workers when it is collected.

    The garbage collector would close the queues first, and then block for five seconds per worker.
    """
    weakref.finalize(iterator, id, getattr(iterator, "_index_queues", None)).atexit = False


def default_store() -> dist.Store:
    return dist.distributed_c10d._get_default_store()


def gloo_options(timeout: timedelta, devices: list[Any]) -> Any:
    options = dist.ProcessGroupGloo._Options()
    options._timeout = timeout
    options._devices = devices
    return options


def nccl_options(timeout: timedelta) -> Any:
    options = dist.ProcessGroupNCCL.Options()
    options._timeout = timeout
    return options


def find_dec_pending_event_queries() -> Callable[[], object] | None:
    """Return ``at::cuda::CUDAGraph::dec_pending_event_queries``, which has no Python binding."""
    if not torch.__version__.startswith("2.6."):
        return None
    return getattr(ctypes.CDLL(torch._C.__file__), "_ZN2at4cuda9CUDAGraph25dec_pending_event_queriesEv", None)


def find_caller(kind: type[T], method: str) -> T | None:
    """Return the innermost instance of ``kind`` whose ``method`` is on the stack."""
    frame = sys._getframe().f_back
    while frame is not None:
        if frame.f_code.co_name == method and isinstance(caller := frame.f_locals.get("self"), kind):
            return caller
        frame = frame.f_back
    return None


def is_advanced_by_call() -> bool:
    """In a generator, return whether a call such as ``next()`` is advancing it, and not a ``for`` loop."""
    frame = sys._getframe(1).f_back
    return frame is not None and "CALL" in dis.opname[frame.f_code.co_code[frame.f_lasti]]


def is_saved_for_backward(parameter: torch.Tensor) -> bool:
    """Return whether a graph may have saved ``parameter``, besides Python and its gradient accumulator."""
    return bool(parameter._use_count() > 2)


def autograd_nodes_created() -> int:
    """Return a counter that each differentiable operation on this thread increments."""
    return int(torch.autograd._get_sequence_nr())


def is_called_by_script(function: str) -> bool:
    """Return whether code outside ProcGuard called the running ``function``, or a namesake that did."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code.co_name != function:
        frame = frame.f_back
    while frame is not None and frame.f_code.co_name == function:
        frame = frame.f_back
    return not _is_own(frame)


def first_caller_outside(prefixes: tuple[str, ...]) -> tuple[str, str]:
    """Return the module, and the file and line, of the innermost caller that is in none of these modules."""
    for frame in _frames():
        if not (module := str(frame.f_globals.get("__name__"))).startswith((__name__, *prefixes)):
            return module, f"{frame.f_code.co_filename}:{frame.f_lineno}"
    return "", "The script"


def script_statements() -> Iterator[tuple[list[ast.stmt], Mapping[str, Any]]]:
    """For each outside caller, yield its running statements, if it has source, and its variables."""
    for frame in filterfalse(_is_own, _frames()):
        if not frame.f_code.co_name.endswith("comp>"):  # a comprehension, before Python 3.12
            statements = _statements_at(frame.f_code.co_filename, frame.f_lineno or 0)
            yield statements, ChainMap(dict(frame.f_locals), frame.f_globals)


def _frames() -> Iterator[FrameType]:
    return (frame for frame, _ in traceback.walk_stack(sys._getframe(1)))


def _is_own(frame: FrameType | None) -> bool:
    return frame is None or str(frame.f_globals.get("__name__")).startswith("procguard.")


@lru_cache(maxsize=STATEMENT_CACHE_SIZE)
def _statements_at(file: str, line: int) -> list[ast.stmt]:
    found: list[ast.stmt] = []
    # The file may have been edited since it was loaded, and another library may parse without the lock.
    with _parsing, suppress(SyntaxError, SystemError):
        for node in ast.walk(ast.parse("".join(linecache.getlines(file)))):
            if isinstance(node, ast.stmt) and node.lineno <= line <= (node.end_lineno or 0):
                if isinstance(node, ast.FunctionDef):
                    found.clear()
                elif not found or found[0].lineno != line:
                    found.insert(0, node)
    return found


@contextmanager
def without_garbage_collection() -> Iterator[None]:
    """Keep short-lived objects for thousands of tensors from triggering a full collection."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
