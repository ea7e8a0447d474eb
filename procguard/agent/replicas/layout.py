"""Assigns replica groups to nodes, and divides each node's GPUs among its groups."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from procguard.errors import UsageError


class GroupPlacement(NamedTuple):
    """The part of a replica group that runs on this node."""

    replica: int
    nodes: int
    node_rank: int
    gpus: tuple[str, ...] = ()


def place_groups(
    replicas: int, nodes: int, node_rank: int, gpus: Sequence[str], workers: int | None
) -> list[GroupPlacement]:
    """Return the placement of each replica group that runs on this node.

    ``workers`` is the number of workers per group on each node. None means one worker per GPU.
    """
    if node_rank >= nodes:
        raise UsageError(f"--node-rank {node_rank} must be less than --nnodes {nodes}")
    if replicas % nodes and nodes % replicas:
        raise UsageError(
            f"--replicas {replicas} cannot be divided evenly among {nodes} nodes. "
            "Use a multiple or a divisor of --nnodes."
        )
    count, span = max(1, replicas // nodes), max(1, nodes // replicas)
    each = len(gpus) // count
    if gpus and count > 1 and each < (workers or 1):
        raise UsageError(
            f"--replicas: {count} groups on this node need {count * (workers or 1)} GPUs, but {len(gpus)} "
            "are visible. Reduce --replicas or --nproc-per-node, or set CUDA_VISIBLE_DEVICES='' for the CPU."
        )
    return [
        GroupPlacement(
            node_rank // span * count + at, span, node_rank % span, tuple(gpus[at * each : (at + 1) * each])
        )
        for at in range(count)
    ]
