"""``DistributedSampler``: gives each rank of each replica group a fixed partition of the training set.

Repartitioning when a group joins or leaves would repeat samples, so a missing group's samples are skipped.
"""

from __future__ import annotations

import os
from typing import Any

import torch.distributed as dist
from torch.utils import data
from torch.utils.data.distributed import DistributedSampler as TorchSampler

from procguard.errors import UsageError


class DistributedSampler(TorchSampler):
    """Splits a dataset statically over all ranks of all replica groups.

    Args:
        dataset: the whole dataset, identical on all ranks.
        replica_rank: index of this replica group (``REPLICA_GROUP_ID``).
        num_replica_groups: maximum number of groups (``NUM_REPLICA_GROUPS``).
        group_rank: rank within the group. Default: ``RANK``, or 0.
        num_replicas: number of ranks per group. Default: ``WORLD_SIZE``, or 1.
        kwargs: torch's ``shuffle``, ``seed`` and ``drop_last``.

    Raises:
        UsageError: a rank is out of range.
    """

    def __init__(
        self,
        dataset: data.Dataset[Any],
        replica_rank: int,
        num_replica_groups: int,
        group_rank: int | None = None,
        num_replicas: int | None = None,
        **kwargs: Any,
    ) -> None:
        is_known = dist.is_available() and dist.is_initialized()
        if group_rank is None:
            group_rank = dist.get_rank() if is_known else int(os.environ.get("RANK", "0"))
        if num_replicas is None:
            num_replicas = dist.get_world_size() if is_known else int(os.environ.get("WORLD_SIZE", "1"))
        _check("replica_rank", replica_rank, "num_replica_groups", num_replica_groups)
        _check("group_rank", group_rank, "num_replicas", num_replicas)
        self.global_rank = group_rank + num_replicas * replica_rank
        self.global_world_size = num_replicas * num_replica_groups
        super().__init__(dataset, num_replicas=self.global_world_size, rank=self.global_rank, **kwargs)


def _check(what: str, rank: int, count_name: str, count: int) -> None:
    if not 0 <= rank < count:
        raise UsageError(
            f"{what} {rank} of {count_name} {count}: a rank must be at least 0 and less than the number of "
            "ranks"
        )
