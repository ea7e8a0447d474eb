"""Gradient buckets: gradients that are reduced together, as views of one reusable flat tensor.

The reduction works on the gradients in place, so a step allocates nothing of their size. After a reduction is
aborted, its backend may keep writing for a while, so the gradients move to new, zeroed memory. The old memory
is freed when the backend releases it. If the training loop keeps a gradient from an earlier backward pass,
the bucket allocates a new flat tensor, so that the kept gradient is not overwritten.

A bucket recognizes its gradients by memory address, because user code may replace ``parameter.grad`` or its
data.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from functools import cache

import torch

from procguard.client.checkpoint.shards import distributed_like, is_dtensor, local
from procguard.errors import UsageError

LARGEST_BLOCK_BYTES = (32 << 20) - 8192
"""The size of the block that ``keep_freed_memory`` allocates: under 32 MiB, including malloc's overhead."""
ALIGNMENT = 8
"""``pad`` makes each rank's equal share of a bucket a multiple of this many elements.

Kernels are fastest at multiples of 16 bytes.
"""


class Bucket:
    """Parameters of one dtype on one device, whose gradients are reduced together.

    Args:
        tracks_use: append one element per parameter, whose sum shows whether any rank had a gradient.
        notes: the number of extra elements for the caller's own values, which are reduced with the gradients.
    """

    def __init__(self, parameters: Sequence[torch.Tensor], tracks_use: bool = False, notes: int = 0) -> None:
        self.parameters = parameters
        self._uses_at = sum(local(parameter).numel() for parameter in parameters)
        self._notes_at = self._uses_at + (len(parameters) if tracks_use else 0)
        self.size = self._end = self._notes_at + notes
        """The number of elements. It may be increased before the first use, to add padding."""
        self._is_sharded = any(map(is_dtensor, parameters))
        self._unused: list[int] = []
        self._version: int | None = None
        """Version counter of ``flat`` when its reduction started."""
        self.flat: torch.Tensor | None = None
        """Allocated on first use, and again if the training loop or an aborted reduction holds the memory."""
        self._parts: list[torch.Tensor] = []
        self._given: dict[int, weakref.ref[torch.Tensor]] = {}
        """The gradient tensors that were assigned to the parameters, by index."""

    def begin(self) -> None:
        """Prepare for a backward pass. Abandon the memory if the training loop kept an earlier gradient."""
        self._unused, self._version = [], None
        for index, given in self._given.items():
            kept = given()
            if kept is not None and self.parameters[index].grad is not kept:
                self.flat = None
                return

    def take(self, index: int, scale: float, *, gives_frozen: bool = False) -> None:
        """Copy a parameter's gradient into the bucket, multiplied by ``scale``, or zeros if it has none.

        ``parameter.grad`` then becomes a view of the bucket. A frozen parameter without a gradient keeps
        ``grad=None``, so that optimizers skip it. With ``gives_frozen``, it gets the view too.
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
            # Sequence parallelism leaves partial sums on the ranks.
            parameter.grad = gradient = gradient.redistribute(placements=parameter.placements)
        part, gradient = self._parts[index], local(gradient)
        is_in_place = gradient is not None and gradient.data_ptr() == part.data_ptr()
        with torch.no_grad():
            if gradient is None or scale == 0:  # multiplying by 0 would keep NaNs
                part.zero_()
                self._unused.append(index)
            elif not is_in_place or scale != 1:
                torch.mul(gradient, scale, out=part)
        if not is_in_place and (gradient is not None or parameter.requires_grad or gives_frozen):
            parameter.grad = given = distributed_like(parameter, part.detach())
            self._given[index] = weakref.ref(given)

    def operand(self, notes: Mapping[int, float]) -> torch.Tensor:
        """Return the flat tensor to reduce. Call this after ``take`` has copied all gradients.

        ``notes`` gives the values of the extra elements by index. The other extra elements are set to
        zero.
        """
        assert self.flat is not None
        if self._version is None:
            if self.size > self._notes_at:
                self.flat[self._notes_at :].zero_()
            for index, value in notes.items():
                self.notes()[index].fill_(value)
            if self._notes_at > self._uses_at:
                used = self.use_counts().fill_(1)
                for index in self._unused:
                    used[index].zero_()
            self._version = self.flat._version
        return self.flat.data  # has its own version counter, so the reduction does not count as a write

    def notes(self) -> torch.Tensor:
        """Return the elements of the flat tensor that carry the caller's own values instead of gradients."""
        assert self.flat is not None
        return self.flat[self._notes_at : self._end]

    def use_counts(self) -> torch.Tensor:
        """Return for each parameter how many ranks had a gradient, after the reduction."""
        assert self.flat is not None
        return self.flat[self._uses_at : self._notes_at]

    def was_overwritten(self) -> bool:
        """Return whether other code changed or replaced a gradient after the reduction started."""
        if self._version is None or self.flat is None:
            return False
        return self.flat._version != self._version or any(
            parameter.grad is not None and local(parameter.grad).data_ptr() != part.data_ptr()
            for parameter, part in zip(self.parameters, self._parts, strict=True)
            if part.numel()
        )

    def may_have_unused(self, *, contributed: bool) -> bool:
        """Return whether ``use_counts`` must be read to find parameters that no rank used.

        That is unnecessary if this rank contributed a gradient for every parameter, or use is not tracked.
        """
        return self._notes_at > self._uses_at and (bool(self._unused) or not contributed)

    def drop_unused(self, use_counts: Sequence[float]) -> None:
        """Remove the gradients of parameters that no rank used."""
        for parameter, count in zip(self.parameters, use_counts, strict=True):
            if not count:
                parameter.grad = None

    def end(self) -> None:
        """Let ``zero_grad`` free sharded gradients before the next forward pass, as it does under FSDP."""
        if self._is_sharded:
            self.flat, self._parts = None, []

    def lose(self, flat: torch.Tensor) -> None:
        """Abandon ``flat`` after its reduction was aborted, and replace the gradients in it with zeros."""
        if self.flat is flat:
            self.flat = self._version = None
        lost = flat.untyped_storage().data_ptr()
        for index, parameter in enumerate(self.parameters):
            if parameter.grad is not None and local(parameter.grad).untyped_storage().data_ptr() == lost:
                parameter.grad = None
                self.take(index, 1)

    def _allocate(self) -> None:
        shards = [local(parameter) for parameter in self.parameters]
        first = shards[0]
        if first.device.type == "cpu":
            keep_freed_memory()
        sizes = [*(shard.numel() for shard in shards), self.size - self._uses_at]
        with torch.inference_mode(False):  # the tensor is reused later, outside inference mode
            self.flat = torch.empty(sum(sizes), dtype=first.dtype, device=first.device)
            self._parts = [
                # Use the parameter's strides (such as channels last), with which optimizers are fastest.
                part.as_strided(parameter.size(), torch.empty_like(parameter, device="meta").stride())
                for parameter, part in zip(shards, self.flat.split(sizes)[:-1], strict=True)
            ]
        self._given = {}


@cache
def keep_freed_memory() -> None:
    """Make glibc keep up to 64 MiB of freed memory.

    Each gradient that autograd creates is freed once it is in its bucket. By default glibc returns those
    pages to the kernel, which must zero them for the next gradient. That costs about a tenth of the step
    time. glibc keeps more memory after a large block (up to 32 MiB) has been freed; see ``M_MMAP_THRESHOLD``
    in mallopt(3). This function allocates and frees such a block. The block is never written, so it uses no
    physical memory.
    """
    torch.empty(LARGEST_BLOCK_BYTES, dtype=torch.uint8)


def buckets_of(
    parameters: Sequence[torch.Tensor],
    first_bytes: float,
    cap_bytes: float,
    tracks_use: bool = False,
    notes: int = 0,
) -> list[Bucket]:
    """Divide the parameters into buckets in the order of the backward pass, last layer first.

    Args:
        first_bytes: size of the first bucket, which is small so that communication starts early.
        cap_bytes: size of the other buckets. A larger parameter gets its own bucket.
        notes: the number of extra elements in each bucket, for values that the caller reduces with the
            gradients.
    """
    buckets: list[list[torch.Tensor]] = []
    free_bytes = 0.0
    for parameter in reversed(parameters):
        size_bytes = local(parameter).numel() * parameter.element_size()
        is_same_kind = bool(buckets) and _kind(buckets[-1][0]) == _kind(parameter)
        if not is_same_kind or size_bytes > free_bytes:
            free_bytes = cap_bytes if buckets else min(first_bytes, cap_bytes)
            buckets.append([])
        buckets[-1].append(parameter)
        free_bytes -= size_bytes
    return [Bucket(bucket, tracks_use, notes) for bucket in buckets]


def pad(buckets: Sequence[Bucket], ranks: int) -> None:
    """Pad each bucket so that it divides evenly among the ranks and has a unique size.

    Process groups check that all ranks reduce the same size. With unique sizes, that check fails the step if
    replicas send their buckets in different orders. Otherwise, gradients of different layers could be summed.
    """
    multiple = ranks * ALIGNMENT
    taken: set[int] = set()
    for bucket in buckets:
        bucket.size += -bucket.size % multiple
        while bucket.size in taken:
            bucket.size += multiple
        taken.add(bucket.size)


def _kind(parameter: torch.Tensor) -> tuple[torch.dtype, torch.device]:
    return parameter.dtype, parameter.device


def layout_of(parameters: Sequence[torch.Tensor]) -> list[tuple[object, ...]]:
    """Return the properties that buckets depend on, which calls such as ``module.to()`` may change."""
    return [(parameter.dtype, parameter.device, parameter.stride()) for parameter in parameters]
