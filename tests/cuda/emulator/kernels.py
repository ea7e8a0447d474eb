"""Replaces PyTorch's CUDA kernels with its CPU kernels, which run when the stream reaches them.

Like a real kernel, a queued kernel holds only the addresses of its tensors. Results are therefore wrong if
the allocator reuses that memory for another stream too early, or if the host reads it without synchronizing.

Random operators draw from the CPU generator, so CUDA's generator state is not exercised.
"""

from __future__ import annotations

import atexit
import ctypes
import itertools
import os
import threading
import time
import traceback
import warnings
from functools import cache, partial

import torch

from tests.cuda.emulator import variable

HOST_ONLY = {
    *("empty", "empty_strided", "_efficientzerotensor", "resize_", "set_", "is_set_to", "record_stream"),
    *("is_pinned", "_pin_memory", "_local_scalar_dense", "_fused_sdp_choice"),
}
"""Operators that are not replaced because their CUDA versions only call the runtime.

View operators are not replaced either.
"""
CPU = torch.device("cpu")

_runtime = ctypes.PyDLL(None)
_device_assert = variable("device_assert")
_queued = {}
_tickets = itertools.count(1)


def install():
    """Register the kernels. A process may fork afterward, as long as it has queued nothing."""
    register()
    torch.cuda._is_in_bad_fork = lambda: False  # there is no context that a fork could break


@cache
def register():
    """Register the kernels, and keep PyTorch's rule that a fork of a CUDA process cannot use CUDA."""
    library = torch.library.Library("aten", "IMPL")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PyTorch warns about overriding kernels
        for qualified in torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"):
            namespace, _, name = qualified.partition("::")
            packet, _, overload = name.partition(".")
            if namespace == "aten" and packet not in HOST_ONLY:
                operator = getattr(getattr(torch.ops.aten, packet), overload or "default")
                if not operator.is_view:
                    library.impl(name, partial(_run_operator, operator), "CUDA")
        library.impl("copy_", _copy, "CUDA")
    # cuDNN and the fused attention kernels have no CPU versions here, so PyTorch must use its own operators.
    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)
    atexit.register(setattr, variable("interpreter_exits"), "value", 1)
    return library  # the cache keeps the registrations alive


def occupy(seconds):
    """Queue a slow kernel in the current stream, so that the host runs ahead of the device."""
    _enqueue(partial(time.sleep, seconds), _stream_of(torch.device("cuda")))


def occupy_until(path):
    """Queue a kernel that runs until a file exists. Like a real kernel, it has no Python frame."""
    _runtime.occupy_until(_stream_of(torch.device("cuda")), os.fsencode(path))


def block():
    """Block the current stream until the returned event is set."""
    release = threading.Event()
    _enqueue(release.wait, _stream_of(torch.device("cuda")))
    return release


def _stream_of(device):
    return ctypes.c_void_p(torch.cuda.current_stream(device).cuda_stream)


def _enqueue(kernel, stream):
    ticket = next(_tickets)
    _queued[ticket] = kernel
    _runtime.cudaLaunchHostFunc(stream, _run_queued, ctypes.c_void_p(ticket))


@ctypes.CFUNCTYPE(None, ctypes.c_void_p)
def _run_queued(ticket):
    try:
        with torch.inference_mode():  # allows writing to tensors of either mode
            _queued.pop(ticket)()
    except Exception:  # noqa: BLE001  # like a device-side assertion, this leaves the process unusable
        traceback.print_exc()
        os.abort()


def _map(function, value):
    """Apply a function to the leaves of an operator's arguments or results."""
    if isinstance(value, dict):
        return {key: _map(function, each) for key, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [_map(function, each) for each in value]
    return function(value)


def _tensors_in(value):
    leaves = []
    _map(leaves.append, value)
    return [each for each in leaves if isinstance(each, torch.Tensor)]


def _alias(tensor):
    """Return a CPU tensor at the same address, which does not keep the memory allocated."""
    memory = tensor.untyped_storage()
    borrowed = torch._C._construct_storage_from_data_pointer(memory.data_ptr(), CPU, memory.nbytes())
    alias = torch.empty(0, dtype=tensor.dtype, device=CPU)
    return alias.set_(borrowed, tensor.storage_offset(), tensor.shape, tensor.stride())


def _as_argument(value):
    """Convert an argument at launch. A kernel receives host values by copy."""
    if isinstance(value, torch.Tensor):
        return _alias(value) if value.is_cuda else value.detach().clone()
    if isinstance(value, torch.Generator):
        return None
    return CPU if isinstance(value, torch.device) else value


def _copy(target, source, non_blocking=False):
    """Follows ``copy_kernel_cuda`` in aten/src/ATen/native/cuda/Copy.cu."""
    if target.is_cuda and source.is_cuda:
        stream = torch.cuda.current_stream(source.device)
        other = torch.cuda.current_stream(target.device)
        if other != stream:
            stream.wait_stream(other)
        with torch.cuda.device(source.device):
            _launch(partial(_alias(target).copy_, _alias(source)), _stream_of(source.device))
        if other != stream:
            other.wait_stream(stream)
        return target
    device, host = (target.device, source) if target.is_cuda else (source.device, target)
    if host is target:
        variable("downloaded_bytes").value += target.nbytes
    is_pinned = host.is_pinned()
    into = _alias(target) if target.is_cuda else target.data
    out_of = source.data if host is source and is_pinned else _as_argument(source)
    with torch.cuda.device(device):
        _launch(partial(into.copy_, out_of), _stream_of(device))
    if not non_blocking or (host is target and not is_pinned):
        torch.cuda.current_stream(device).synchronize()
    return target


def _is_idle(stream):
    return _runtime.cudaStreamQuery(stream) == 0


def _launch(kernel, stream):
    if _is_idle(stream):
        kernel()
    else:
        _enqueue(kernel, stream)


def _device_of(operator, tensors):
    """Like TensorIterator, accept host tensors only as scalars, indices or optimizer step counts."""
    device = next((each.device for each in tensors if each.is_cuda), None) or torch.device(
        "cuda", torch.cuda.current_device()
    )
    for tensor in tensors:
        is_exempt = not tensor.is_cuda and (tensor.dim() == 0 or "index" in operator.__name__)
        if tensor.device != device and not is_exempt:
            raise RuntimeError(
                f"{operator} expected all tensors on {device}, but found one on {tensor.device}"
            )
    return device


def _host_needs_values(operator, tensors):
    # PyTorch tags indexing as having a dynamic output shape, but that applies only to boolean masks.
    if operator is torch.ops.aten.index.Tensor:
        return any(each.dtype == torch.bool for each in tensors[1:])
    return torch.Tag.dynamic_output_shape in operator.tags or torch.Tag.data_dependent_output in operator.tags


def _run_operator(operator, *args, **kwargs):
    if _device_assert.value:
        torch.cuda.synchronize()  # raises PyTorch's own error
    if error := _runtime.cudaGetLastError():  # like C10_CUDA_KERNEL_LAUNCH_CHECK
        raise RuntimeError(f"CUDA error {error}")
    tensors = _tensors_in([args, kwargs])
    if operator.__name__.startswith("_foreach") and len({each.device for each in tensors}) > 1:
        # As in aten/src/ATen/native/cuda/Foreach*.cu, fall back to the loop that is registered for CPUs.
        return operator.redispatch(torch.DispatchKeySet(torch.DispatchKey.CPU), *args, **kwargs)
    device = _device_of(operator, tensors)
    with torch.cuda.device(device):
        stream = _stream_of(device)
        if _host_needs_values(operator, tensors):
            torch.cuda.current_stream().synchronize()
        elif torch.Tag.nondeterministic_seeded in operator.tags:
            # A random operator must draw its numbers only once and in program order, so finish the queued
            # kernels first.
            _runtime.drain_stream(stream)
        resizes = any(each.is_out for each in operator._schema.arguments)
        if _is_idle(stream) and not resizes:
            outputs, values = _allocate_outputs(operator, args, kwargs, device, _as_argument)
            _fill(_targets(outputs, tensors), values)
            return outputs
        # Run the operator on copies of its inputs to get the shapes of the results. If the stream is busy,
        # the input values may not exist yet, so use zeros instead.
        copy = torch.clone if _is_idle(stream) else torch.zeros_like
        outputs, _ = _allocate_outputs(operator, args, kwargs, device, partial(_scratch, copy))
        inputs, keywords = _map(_as_argument, [args, kwargs])
        targets = _targets(outputs, tensors)
        _launch(lambda: _fill(targets, operator(*inputs, **keywords)), stream)
        return outputs


def _scratch(copy, value):
    argument = _as_argument(value)
    return copy(argument) if isinstance(value, torch.Tensor) and value.is_cuda else argument


def _allocate_outputs(operator, args, kwargs, device, convert):
    """Run an operator on converted arguments. Return device tensors for its results, and the results."""
    inputs, keywords = _map(convert, [args, kwargs])
    converted = _tensors_in([inputs, keywords])
    originals = dict(zip(map(id, converted), _tensors_in([args, kwargs]), strict=True))

    def allocate(value):
        if not isinstance(value, torch.Tensor):
            return value
        if (original := originals.get(id(value))) is None:
            return torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device=device)
        return original if original.shape == value.shape else original.resize_(value.shape)

    values = operator(*inputs, **keywords)
    outputs = _map(allocate, values)
    return tuple(outputs) if isinstance(values, tuple) else outputs, values


def _targets(outputs, arguments):
    """Return where each result must be copied, or None if the operator writes it in place."""
    given = set(map(id, arguments))
    return [None if id(each) in given else _alias(each) for each in _tensors_in(outputs)]


def _fill(targets, values):
    for target, value in zip(targets, _tensors_in(values), strict=True):
        if target is not None:
            target.copy_(value)
