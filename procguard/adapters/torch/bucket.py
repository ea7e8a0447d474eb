"""A bucket: gradients that are reduced at once, as views of one flat tensor that lives as long as the model.

So a step allocates nothing of the gradients' size, and what is reduced is the gradients themselves. When a
reduction is given up, its backend may go on to write for a while. Then it is the gradients that move: to new
memory, which is zeros. The old one is freed when the backend has let go of it. A train loop that keeps a
gradient of an earlier pass keeps its memory as well: the next pass uses another.

What is whose is told by addresses: ``parameter.grad`` is the user's, who may replace it, or what it holds.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from functools import cache

import torch

from procguard.client.checkpoint.shards import distributed_like, is_dtensor, local
from procguard.errors import UsageError

LARGEST_BLOCK_BYTES = (32 << 20) - 8192
"""With malloc's own share less than 32 MiB."""


class Bucket:
    """Parameters of one dtype on one device, whose gradients are reduced together.

    Args:
        tracks_use: append one element per parameter, whose sum shows whether any rank had a gradient.
    """

    def __init__(self, parameters: Sequence[torch.Tensor], tracks_use: bool = False) -> None:
        self.parameters = parameters
        self.tracks_use = tracks_use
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

    def operand(self) -> torch.Tensor:
        """Return the memory to reduce, once all gradients are taken."""
        assert self.flat is not None
        if self._version is None:
            if self.tracks_use:
                used = self.flat[-len(self.parameters) :].fill_(1)
                for index in self._unused:
                    used[index] = 0
            self._version = self.flat._version
        return self.flat.data  # has its own version counter, so the reduction does not count as a write

    def was_overwritten(self) -> bool:
        """Return whether other code changed or replaced a gradient after the reduction started."""
        if self._version is None or self.flat is None:
            return False
        return self.flat._version != self._version or any(
            parameter.grad is not None and local(parameter.grad).data_ptr() != part.data_ptr()
            for parameter, part in zip(self.parameters, self._parts, strict=True)
            if part.numel()
        )

    def drop_unused(self, *, contributed: bool) -> None:
        """After the reduction, remove the gradients of parameters that no rank used."""
        if self.flat is not None and (self._unused or not contributed):  # otherwise avoid a device sync
            used = self.flat[-len(self.parameters) :].tolist()
            for parameter, count in zip(self.parameters, used, strict=True):
                if not count:
                    parameter.grad = None

    def end(self) -> None:
        """Let ``zero_grad`` free sharded gradients before the next forward pass, as it does under FSDP."""
        if self._is_sharded:
            self.flat, self._parts = None, []

    def lose(self, flat: torch.Tensor) -> None:
        """A reduction of this memory was given up: gradients that lie in it become zeros elsewhere."""
        if self.flat is flat:
            self.flat = None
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
        sizes = [*(shard.numel() for shard in shards), len(shards) if self.tracks_use else 0]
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
    parameters: Sequence[torch.Tensor], first_bytes: float, cap_bytes: float, tracks_use: bool = False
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
    return [Bucket(bucket, tracks_use) for bucket in buckets]


def _kind(parameter: torch.Tensor) -> tuple[torch.dtype, torch.device]:
    return parameter.dtype, parameter.device


def layout_of(parameters: Sequence[torch.Tensor]) -> list[tuple[object, ...]]:
    """What buckets depend on: ``module.double()``, ``.cuda()`` and ``.to(memory_format=...)`` change it."""
    return [(parameter.dtype, parameter.device, parameter.stride()) for parameter in parameters]
