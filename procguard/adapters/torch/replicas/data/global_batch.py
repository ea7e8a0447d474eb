"""Divides a fixed-size global batch among the live replicas, to implement ``global_batch_size``.

Replicas get whole shares (see ``batch_order``), so all ranks of a replica run the same number of backward
passes. With 8 shares per step, step 1 always trains on shares 8 to 15, however many replicas are alive.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.adapters.torch.replicas.data.batch_order import BatchOrder
from procguard.errors import UsageError


class GlobalBatch(NamedTuple):
    """The size of a step, in *shares*. A share is one batch for each rank of a replica."""

    shares: int

    @classmethod
    def from_size(cls, size: int, order: BatchOrder) -> GlobalBatch:
        """Convert ``size`` from samples to shares. Raises ``UsageError`` if there is a remainder."""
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

    def shares_for(self, step: int, index: int, participants: int) -> range:
        """Split a step evenly among ``participants`` replicas, and return the shares of replica ``index``."""
        per_replica, extra = divmod(self.shares, participants)
        first = step * self.shares + index * per_replica + min(index, extra)
        count = per_replica + 1 if index < extra else per_replica
        return range(first, first + count)

    def next_share(self, share: int, participants: int) -> int:
        """Return the same replica's next share after ``share``. It may belong to the next step."""
        step, offset = divmod(share, self.shares)
        per_replica, extra = divmod(self.shares, participants)
        if offset < extra * (per_replica + 1):  # the first ``extra`` replicas have one more share
            index = offset // (per_replica + 1)
        else:
            index = (offset - extra) // per_replica
        own = self.shares_for(step, index, participants)
        return share + 1 if share + 1 in own else own.start + self.shares
