"""Divides a fixed global batch among the replicas that are alive. Does no I/O.

A share is one micro-batch for each data-parallel rank of a replica, so all of its ranks run equally many
backward passes. Step k consists of the same consecutive shares, whichever replicas compute them.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.adapters.torch.batch_order import BatchOrder
from procguard.errors import UsageError


class GlobalBatch(NamedTuple):
    """The number of shares in each step."""

    shares: int

    @classmethod
    def of(cls, size: int, order: BatchOrder) -> GlobalBatch:
        """Create a global batch of ``size`` samples. Raises ``UsageError`` unless they form whole shares."""
        if isinstance(size, bool) or not isinstance(size, int) or size < 1:
            raise UsageError(f"global_batch_size is {size!r}; use a positive integer")
        if order.batches_per_step != 1:
            raise UsageError(
                f"batches_per_step is {order.batches_per_step}, but global_batch_size already determines the "
                "number of batches per step; remove batches_per_step"
            )
        shares, rest = divmod(size, order.share_size)
        if rest:
            nearest = " or ".join(str(n * order.share_size) for n in (shares, shares + 1) if n)
            raise UsageError(
                f"global_batch_size={size} is not a multiple of {order.share_size} (batch_size="
                f"{order.batch_size} times {order.group_world_size} data-parallel rank(s) per replica); use "
                f"{nearest}, or change batch_size"
            )
        return cls(shares)

    def part(self, step: int, index: int, participants: int) -> range:
        """Return the indices of the shares that participant ``index`` computes in ``step``.

        Indices count from the start of the job. The shares are divided as evenly as possible.
        """
        each, extra = divmod(self.shares, participants)
        first = step * self.shares + index * each + min(index, extra)
        return range(first, first + each + (index < extra))

    def after(self, share: int, participants: int) -> int:
        """Return the share that a participant computes after ``share``."""
        step, offset = divmod(share, self.shares)
        each, extra = divmod(self.shares, participants)
        index = offset // (each + 1) if offset < extra * (each + 1) else (offset - extra) // each
        own = self.part(step, index, participants)
        return share + 1 if share + 1 in own else own.start + self.shares
