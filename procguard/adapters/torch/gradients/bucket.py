"""Gradient buckets for ProcGuard's DDP wrapper.

As with PyTorch's ``gradient_as_bucket_view=True``, gradients are views of a flat tensor that is reduced in
place and reused across steps. It is reallocated if an aborted reduction may still write to it, or if the loop
still holds an earlier gradient. With sharded parameters, it is dropped after every reduction to save memory.

Gradients are identified by ``data_ptr``, because user code may replace ``parameter.grad`` or its data.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from functools import cache

import torch

from procguard.adapters.torch import internals
from procguard.client.healing.shards import distributed_like, is_dtensor, local
from procguard.errors import UsageError

LARGEST_BLOCK_BYTES = (32 << 20) - 8192
"""Just under 32 MiB, to leave room for malloc's overhead. See ``keep_freed_memory``."""
ALIGNMENT = 8
"""Per-rank chunks are padded to a multiple of this many elements. Kernels favor 16-byte alignment."""


class Bucket:
    """Parameters of one dtype on one device, whose gradients are reduced together.

    The flat tensor is laid out as ``[gradients | use counts | extras | padding]``.
    The use counts exist with ``tracks_use``, and count the ranks that had a gradient for each parameter.
    """

    def __init__(
        self, parameters: Sequence[torch.Tensor], tracks_use: bool = False, num_extras: int = 0
    ) -> None:
        self.parameters = parameters
        self._use_counts_offset = sum(local(parameter).numel() for parameter in parameters)
        self._extras_offset = self._use_counts_offset + (len(parameters) if tracks_use else 0)
        self.size = self._extras_end = self._extras_offset + num_extras
        """The number of elements in ``flat``. Increase it before the first use to add padding."""
        self._is_sharded = any(map(is_dtensor, parameters))
        self._unused: list[int] = []
        self._version: int | None = None
        """Version counter of ``flat`` when its reduction started."""
        self.flat: torch.Tensor | None = None
        self._views: list[torch.Tensor] = []
        self._assigned_grads: dict[int, weakref.ref[torch.Tensor]] = {}
        """The views that were assigned to ``parameter.grad``, by parameter index."""

    def begin(self) -> None:
        self._unused, self._version = [], None
        for index, given in self._assigned_grads.items():
            kept = given()
            if kept is not None and self.parameters[index].grad is not kept:
                self.flat = None
                return

    def copy_gradient(self, index: int, scale: float, *, include_frozen: bool = False) -> None:
        """Copy a parameter's gradient, times ``scale``, into the bucket and make ``grad`` a view of it.

        A missing gradient counts as zeros. A frozen parameter keeps ``grad=None`` so that optimizers skip it,
        unless ``include_frozen`` is set.
        """
        parameter = self.parameters[index]
        gradient = parameter.grad
        if gradient is not None and gradient.layout is not torch.strided:
            raise UsageError(
                f"a gradient has layout {gradient.layout}; only dense ones can be reduced "
                "(nn.Embedding makes them with sparse=False)"
            )
        if self.flat is None:
            self._allocate()
        if is_dtensor(gradient) and gradient.placements != parameter.placements:
            # With sequence parallelism, each rank holds only a partial sum of the gradient.
            parameter.grad = gradient = gradient.redistribute(placements=parameter.placements)
        part, gradient = self._views[index], local(gradient)
        is_in_place = gradient is not None and gradient.data_ptr() == part.data_ptr()
        with torch.no_grad():
            # If ``scale`` is 0, zero the gradient rather than multiplying it, because NaN * 0 is NaN.
            if gradient is None or scale == 0:
                part.zero_()
                self._unused.append(index)
            elif not is_in_place or scale != 1:
                torch.mul(gradient, scale, out=part)
        if not is_in_place and (gradient is not None or parameter.requires_grad or include_frozen):
            parameter.grad = given = distributed_like(parameter, part.detach())
            self._assigned_grads[index] = weakref.ref(given)

    def tensor_to_reduce(self, extras: Mapping[int, float]) -> torch.Tensor:
        """Return ``flat``, once all gradients are copied in. The extras that ``extras`` omits are zero."""
        assert self.flat is not None
        if self._version is None:
            if self.size > self._extras_offset:
                self.flat[self._extras_offset :].zero_()
            for index, value in extras.items():
                self.extras()[index].fill_(value)
            if self._extras_offset > self._use_counts_offset:
                used = self.use_counts().fill_(1)
                for index in self._unused:
                    used[index].zero_()
            self._version = internals.version_of(self.flat)
        # Return ``.data`` so that the reduction does not bump the version counter of ``flat``.
        return self.flat.data

    def extras(self) -> torch.Tensor:
        assert self.flat is not None
        return self.flat[self._extras_offset : self._extras_end]

    def use_counts(self) -> torch.Tensor:
        assert self.flat is not None
        return self.flat[self._use_counts_offset : self._extras_offset]

    def was_overwritten(self) -> bool:
        """Return whether other code changed or replaced a gradient after the reduction started."""
        if self._version is None or self.flat is None:
            return False
        return internals.version_of(self.flat) != self._version or any(
            parameter.grad is not None and local(parameter.grad).data_ptr() != part.data_ptr()
            for parameter, part in zip(self.parameters, self._views, strict=True)
            if part.numel()
        )

    def may_have_unused(self, *, contributed: bool) -> bool:
        """Return whether ``use_counts`` must be read to find parameters that no rank used."""
        return self._extras_offset > self._use_counts_offset and (bool(self._unused) or not contributed)

    def drop_unused(self, use_counts: Sequence[float]) -> None:
        for parameter, count in zip(self.parameters, use_counts, strict=True):
            if not count:
                parameter.grad = None

    def release_if_sharded(self) -> None:
        """Drop the flat tensor, so that ``zero_grad`` frees sharded gradients as it does under FSDP."""
        if self._is_sharded:
            self.flat, self._views = None, []

    def discard_buffer(self, flat: torch.Tensor) -> None:
        """Stop using ``flat`` after an aborted reduction. Each gradient in it is replaced with zeros."""
        if self.flat is flat:
            self.flat = self._version = None
        lost = flat.untyped_storage().data_ptr()
        for index, parameter in enumerate(self.parameters):
            if parameter.grad is not None and local(parameter.grad).untyped_storage().data_ptr() == lost:
                parameter.grad = None
                self.copy_gradient(index, 1)

    def _allocate(self) -> None:
        shards = [local(parameter) for parameter in self.parameters]
        first = shards[0]
        if first.device.type == "cpu":
            keep_freed_memory()
        sizes = [*(shard.numel() for shard in shards), self.size - self._use_counts_offset]
        with torch.inference_mode(False):  # the tensor is reused later, outside inference mode
            self.flat = torch.empty(sum(sizes), dtype=first.dtype, device=first.device)
            self._views = [
                # Optimizers are fastest if the gradient has the parameter's strides (e.g. channels last).
                part.as_strided(parameter.size(), torch.empty_like(parameter, device="meta").stride())
                for parameter, part in zip(shards, self.flat.split(sizes)[:-1], strict=True)
            ]
        self._assigned_grads = {}


@cache
def keep_freed_memory() -> None:
    """Make glibc cache up to 64 MiB of freed memory instead of returning it to the kernel.

    Without the cache, page faults for temporary gradients cost about 10% of the step time. Freeing a block of
    up to 32 MiB sets the limit to twice its size (``M_MMAP_THRESHOLD``). An unwritten block uses no memory.
    """
    torch.empty(LARGEST_BLOCK_BYTES, dtype=torch.uint8)


def buckets_of(
    parameters: Sequence[torch.Tensor],
    first_bytes: float,
    cap_bytes: float,
    tracks_use: bool = False,
    num_extras: int = 0,
) -> list[Bucket]:
    """Divide the parameters into buckets, last layer first. A parameter above the cap gets its own bucket."""
    buckets: list[list[torch.Tensor]] = []
    kind, free_bytes = None, 0.0
    for parameter in reversed(parameters):
        size_bytes = local(parameter).numel() * parameter.element_size()
        if (parameter.dtype, parameter.device) != kind or size_bytes > free_bytes:
            kind = parameter.dtype, parameter.device
            free_bytes = cap_bytes if buckets else min(first_bytes, cap_bytes)
            buckets.append([])
        buckets[-1].append(parameter)
        free_bytes -= size_bytes
    return [Bucket(bucket, tracks_use, num_extras) for bucket in buckets]


def pad(buckets: Sequence[Bucket], ranks: int) -> None:
    """Pad the buckets so that each divides evenly among the ranks, and no two have the same size.

    The process group then rejects buckets that replicas send in different orders, instead of mixing layers.
    """
    multiple = ranks * ALIGNMENT
    taken: set[int] = set()
    for bucket in buckets:
        bucket.size += -bucket.size % multiple
        while bucket.size in taken:
            bucket.size += multiple
        taken.add(bucket.size)


def layout_of(parameters: Sequence[torch.Tensor]) -> list[tuple[object, ...]]:
    return [(parameter.dtype, parameter.device, parameter.stride()) for parameter in parameters]
