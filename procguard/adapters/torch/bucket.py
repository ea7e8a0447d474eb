"""A bucket: gradients that are reduced at once, as views of one flat tensor that lives as long as the model.

So a step allocates nothing of the gradients' size, and what is reduced is the gradients themselves. When a
reduction is given up, its backend may go on to write for a while. Then it is the gradients that move: to new
memory, which is zeros. The old one is freed when the backend has let go of it. A train loop that keeps a
gradient of an earlier pass keeps its memory as well: the next pass uses another.

What is whose is told by addresses: ``parameter.grad`` is the user's, who may replace it, or what it holds.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from functools import cache

import torch

from procguard.client.checkpoint.shards import distributed_like, is_dtensor, local
from procguard.errors import UsageError

LARGEST_BLOCK_BYTES = (32 << 20) - 8192
"""With malloc's own share less than 32 MiB."""
ALIGNMENT = 8
"""In elements, of each rank's part. Kernels are fastest at multiples of 16 bytes."""


class Bucket:
    """Parameters of one dtype on one device, whose gradients are reduced together.

    Args:
        tracks_use: append one element per parameter, whose sum shows whether any rank had a gradient.
        notes: append this many further elements for the caller.
    """

    def __init__(self, parameters: Sequence[torch.Tensor], tracks_use: bool = False, notes: int = 0) -> None:
        self.parameters = parameters
        self._uses_at = sum(local(parameter).numel() for parameter in parameters)
        self._notes_at = self._uses_at + (len(parameters) if tracks_use else 0)
        self.size = self._end = self._notes_at + notes
        """In elements. It may be increased before the first use, to add padding."""
        self._is_sharded = any(map(is_dtensor, parameters))
        self._unused: list[int] = []
        self._version: int | None = None
        """Version counter of ``flat`` when its reduction started."""
        self.flat: torch.Tensor | None = None
        """Made when it is first needed, and again when its memory is somebody else's."""
        self._parts: list[torch.Tensor] = []
        self._given: dict[int, weakref.ref[torch.Tensor]] = {}
        """The gradients that parameters were given, by place."""

    def begin(self) -> None:
        """A backward pass is about to fill it: leave memory that the train loop still holds."""
        self._unused, self._version = [], None
        for index, given in self._given.items():
            kept = given()
            if kept is not None and self.parameters[index].grad is not kept:
                self.flat = None
                return

    def take(self, index: int, scale: float, *, gives_frozen: bool = False) -> None:
        """Bring the gradient of a parameter into the bucket, multiplied by ``scale``; where there is none,
        zeros. A parameter that is frozen by now is left without one, unless ``gives_frozen``: optimizers pass
        it over then."""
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
        is_there = gradient is not None and gradient.data_ptr() == part.data_ptr()
        with torch.no_grad():
            if gradient is None or scale == 0:  # multiplying would keep NaNs
                part.zero_()
                self._unused.append(index)
            elif not is_there or scale != 1:
                torch.mul(gradient, scale, out=part)
        if not is_there and (gradient is not None or parameter.requires_grad or gives_frozen):
            parameter.grad = given = distributed_like(parameter, part.detach())
            self._given[index] = weakref.ref(given)

    def operand(self, notes: Mapping[int, float]) -> torch.Tensor:
        """Return the memory to reduce, once all gradients are taken. Notes that are not given are zero."""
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
        """Return the caller's elements."""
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
        """Return whether only ``use_counts`` can show that all parameters were used."""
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
        """A reduction of this memory was given up: gradients that lie in it become zeros elsewhere."""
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
        with torch.inference_mode(False):  # it outlives whatever mode this pass is in
            self.flat = torch.empty(sum(sizes), dtype=first.dtype, device=first.device)
            self._parts = [
                # Laid out as the parameter is (channels last, say), which optimizers are fast with.
                part.as_strided(parameter.size(), torch.empty_like(parameter, device="meta").stride())
                for parameter, part in zip(shards, self.flat.split(sizes)[:-1], strict=True)
            ]
        self._given = {}


@cache
def keep_freed_memory() -> None:
    """Have glibc keep up to 64 MiB of what is freed.

    Each gradient that autograd makes is freed as soon as it is in its bucket. By default glibc then gives its
    pages back to the kernel, which has to clear them for the next one: a tenth of a step (measured). How much
    it keeps follows from the largest block of up to 32 MiB that was ever freed; see ``M_MMAP_THRESHOLD`` in
    mallopt(3). This one is never written to, so it takes no memory.
    """
    torch.empty(LARGEST_BLOCK_BYTES, dtype=torch.uint8)


def buckets_of(
    parameters: Sequence[torch.Tensor],
    first_bytes: float,
    cap_bytes: float,
    tracks_use: bool = False,
    notes: int = 0,
) -> list[Bucket]:
    """In the order in which gradients come: the last layer's first.

    Args:
        first_bytes: size of the first bucket, small so that the network has work soon.
        cap_bytes: size of the others. A parameter that is larger has a bucket of its own.
    """
    buckets: list[list[torch.Tensor]] = []
    free_bytes = 0.0
    for parameter in reversed(parameters):
        size_bytes = local(parameter).numel() * parameter.element_size()
        is_alike = bool(buckets) and _kind(buckets[-1][0]) == _kind(parameter)
        if not is_alike or size_bytes > free_bytes:
            free_bytes = cap_bytes if buckets else min(first_bytes, cap_bytes)
            buckets.append([])
        buckets[-1].append(parameter)
        free_bytes -= size_bytes
    return [Bucket(bucket, tracks_use, notes) for bucket in buckets]


def pad(buckets: Sequence[Bucket], ranks: int) -> None:
    """Let each bucket divide evenly among the ranks, and give it a size that no other has.

    Process groups compare sizes, so replicas that disagreed about the order would then fail the step instead
    of adding the gradients of different layers.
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
    """What buckets depend on: ``module.double()``, ``.cuda()`` and ``.to(memory_format=...)`` change it."""
    return [(parameter.dtype, parameter.device, parameter.stride()) for parameter in parameters]
