"""Gradient buckets for ProcGuard's DDP wrapper.

As with PyTorch's ``gradient_as_bucket_view=True``, gradients are views of a flat tensor that is reduced in
place and reused across steps. It is reallocated if an aborted reduction may still write to it, or if the loop
still holds an earlier gradient. With sharded parameters, it is dropped after every reduction to save memory.

Gradients are identified by ``data_ptr``, because user code may replace ``parameter.grad`` or its data.

In each backward pass, the calls are ``begin``, then ``fill`` as gradients arrive, then ``tensor_to_reduce``.
They come from ``ddp`` and ``reduction``.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from itertools import accumulate

import torch

from procguard.adapters.torch import internals
from procguard.arrays.dtensors import distributed_like, is_dtensor, local
from procguard.errors import UsageError

LARGEST_BLOCK_BYTES = (32 << 20) - 8192
"""Just under 32 MiB, to leave room for malloc's overhead. See ``keep_freed_memory``."""
LARGE_BYTES = 1 << 18
"""On a CPU, a gradient of this size is copied as soon as it arrives, while it is still in the cache."""
ALIGNMENT = 8
"""Per-rank chunks are padded to a multiple of this many elements. Kernels favor 16-byte alignment."""


class Bucket:
    """Parameters of one dtype on one device, whose gradients are reduced together.

    The flat tensor is laid out as ``[gradients | use counts | extras | padding]``.
    The use counts exist with ``tracks_use``, and count the ranks that had a gradient for each parameter.

    The *extras* are numbers that ``Reduction`` sums over the replicas along with the gradients.
    """

    def __init__(
        self, parameters: Sequence[torch.Tensor], tracks_use: bool = False, num_extras: int = 0
    ) -> None:
        self.parameters = parameters
        self._use_counts_offset = sum(local(parameter).numel() for parameter in parameters)
        self._extras_offset = self._use_counts_offset + (len(parameters) if tracks_use else 0)
        self._extras_end = self._extras_offset + num_extras
        self.size = self._extras_end
        """The number of elements in ``flat``. Increase it before the first use to add padding."""
        self._is_sharded = any(map(is_dtensor, parameters))
        self.large = {
            i
            for i, parameter in enumerate(parameters)
            if parameter.is_cpu and local(parameter).nbytes >= LARGE_BYTES
        }
        self.last = set(range(len(parameters)))
        """The parameters that are likely to complete the bucket.

        ``Reduction`` watches these, and sets them after each pass: the last to arrive, and one that got no
        gradient, in case that one does next time.
        """
        self._unused: list[int] = []
        self._version: int | None = None
        """Version counter of ``flat`` when its reduction started."""
        self.flat: torch.Tensor | None = None
        self._views: list[torch.Tensor] = []
        self._addresses: list[int] = []
        # Optimizers are fastest if the gradient has the parameter's strides (e.g. channels last).
        self._templates = [torch.empty_like(local(parameter), device="meta") for parameter in parameters]
        self._assigned_grads: dict[int, weakref.ref[torch.Tensor]] = {}
        """The views that were assigned to ``parameter.grad``, by parameter index."""

    def begin(self) -> None:
        """Start a backward pass. If the script has kept an earlier gradient, leave the memory to it."""
        self._unused = []
        self._version = None
        for index, reference in self._assigned_grads.items():
            kept = reference()
            if kept is not None and self.parameters[index].grad is not kept:
                self.flat = None
                return

    def gradients(self, indices: Iterable[int]) -> dict[int, torch.Tensor]:
        """Return the local gradients of those of the given parameters that have one."""
        parameters = self.parameters
        found = {index: gradient for index in indices if (gradient := parameters[index].grad) is not None}
        require_dense({gradient.layout for gradient in found.values()})
        if not self._is_sharded:
            return found
        for index, gradient in found.items():
            if is_dtensor(gradient) and gradient.placements != (placements := parameters[index].placements):
                # With sequence parallelism, each rank holds only a partial sum of the gradient.
                parameters[index].grad = gradient.redistribute(placements=placements)
        return {index: local(parameters[index].grad) for index in found}

    def fill(
        self,
        indices: Sequence[int],
        gradients: Mapping[int, torch.Tensor],
        scale: float,
        *,
        include_frozen: bool = False,
    ) -> None:
        """Copy some parameters' gradients, times ``scale``, into the bucket, and make ``grad`` a view of it.

        A missing gradient counts as zeros. A frozen parameter keeps ``grad=None`` so that optimizers skip it,
        unless ``include_frozen`` is set because a heal may still unfreeze it. ``scale`` is 0 if this
        replica's gradients must not count.
        """
        if self.flat is None:
            self._allocate()
        parameters = self.parameters
        views = self._views
        # Autograd accumulates into an existing view, but allocates a new gradient after ``grad = None``.
        outside = [
            index for index, gradient in gradients.items() if gradient.data_ptr() != self._addresses[index]
        ]
        absent = (
            [index for index in indices if index not in gradients] if len(gradients) < len(indices) else []
        )
        with torch.no_grad():
            # If ``scale`` is 0, zero the gradients rather than multiplying them, because NaN * 0 is NaN.
            to_zero = absent if scale else indices
            if to_zero:
                internals.zero_all([views[index] for index in to_zero])
                self._unused += to_zero
            if scale and gradients:
                self._copy(gradients, outside, scale, is_whole=len(indices) == len(parameters))
        # Point ``grad`` at the bucket wherever it does not point there yet.
        to_assign = outside + [index for index in absent if include_frozen or parameters[index].requires_grad]
        owners = list(map(parameters.__getitem__, to_assign))
        # ``detach`` creates tensor objects that the bucket does not hold, so ``begin`` can tell from a weak
        # reference whether the script has kept one.
        new_grads = list(map(torch.Tensor.detach, map(views.__getitem__, to_assign)))
        if self._is_sharded:
            new_grads = list(map(distributed_like, owners, new_grads))
        for parameter, gradient in zip(owners, new_grads, strict=True):
            parameter.grad = gradient
        self._assigned_grads.update(zip(to_assign, map(weakref.ref, new_grads), strict=True))

    def _copy(
        self, gradients: Mapping[int, torch.Tensor], outside: list[int], scale: float, *, is_whole: bool
    ) -> None:
        """Write the scaled gradients to their views. Those in ``outside`` are not in the bucket yet.

        On a CPU, each gradient is scaled as it is copied. The exception is a whole bucket of small gradients,
        for which one batched copy and one multiplication take fewer calls. A GPU always uses batched calls.
        """
        assert self.flat is not None
        views = self._views
        if scale != 1 and self.flat.is_cpu and (self.large or not is_whole):
            for index, gradient in gradients.items():  # one pass over the memory instead of two
                torch.mul(gradient, scale, out=views[index])
            return
        if outside:
            internals.copy_all([views[index] for index in outside], [gradients[index] for index in outside])
        if scale != 1 and is_whole:
            self.flat[: self._use_counts_offset].mul_(scale)
        elif scale != 1:
            internals.scale_all([views[index] for index in gradients], scale)

    def tensor_to_reduce(self, extras: Mapping[int, float]) -> torch.Tensor:
        """Return ``flat``, once all gradients are copied in. The extras that ``extras`` omits are zero."""
        assert self.flat is not None
        # A later call in the same pass must not overwrite the reduced counts and extras.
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
        gradients = [parameter.grad for parameter in self.parameters]
        pairs = zip(map(local, gradients) if self._is_sharded else gradients, self._addresses, strict=True)
        replaced = [
            gradient for gradient, address in pairs if gradient is not None and gradient.data_ptr() != address
        ]
        return internals.version_of(self.flat) != self._version or any(
            gradient.numel() for gradient in replaced
        )

    def may_have_unused(self, *, contributed: bool) -> bool:
        """Return whether ``use_counts`` must be read to find parameters that no rank used.

        There are none if this rank has used them all, and has ``contributed`` its gradients to the sum.
        """
        return self._extras_offset > self._use_counts_offset and (bool(self._unused) or not contributed)

    def drop_unused(self, use_counts: Sequence[float]) -> None:
        for parameter, count in zip(self.parameters, use_counts, strict=True):
            if not count:
                parameter.grad = None

    def release_if_sharded(self) -> None:
        """Drop the flat tensor, so that ``zero_grad`` frees sharded gradients as it does under FSDP."""
        if self._is_sharded:
            self.flat = None
            self._views = []

    def discard_buffer(self, flat: torch.Tensor) -> None:
        """Stop using ``flat`` after an aborted reduction. Each gradient in it is replaced with zeros."""
        if self.flat is flat:
            self.flat = None
            self._version = None
        lost = flat.untyped_storage().data_ptr()
        for index, parameter in enumerate(self.parameters):
            if parameter.grad is not None and local(parameter.grad).untyped_storage().data_ptr() == lost:
                parameter.grad = None
                self.fill([index], {}, 1)

    def _allocate(self) -> None:
        first = local(self.parameters[0])
        if first.device.type == "cpu":
            keep_freed_memory()
        offsets = accumulate([template.numel() for template in self._templates], initial=0)
        with torch.inference_mode(False):  # the tensor is reused later, outside inference mode
            flat = torch.empty(self.size, dtype=first.dtype, device=first.device)
            self.flat = flat
            self._views = [
                flat.as_strided(template.size(), template.stride(), offset)
                for template, offset in zip(self._templates, offsets, strict=False)
            ]
        self._addresses = [view.data_ptr() for view in self._views]
        self._assigned_grads = {}


def require_dense(layouts: set[torch.layout]) -> None:
    for layout in layouts - {torch.strided}:
        raise UsageError(
            f"a gradient has layout {layout}; only dense ones can be reduced "
            "(nn.Embedding makes them with sparse=False)"
        )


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
    kind = None
    free_bytes = 0.0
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
