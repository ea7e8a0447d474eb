"""How a job's replicas and ranks are spread over nodes. Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass

_NAME = re.compile(r"([1-9])x([123])(-fsdp)?(?:-([1-9])n)?(-separate)?")


@dataclass(frozen=True)
class Layout:
    """The shape of a job. ``ranks`` is per replica. With ``separate``, the lighthouse has its own host."""

    replicas: int
    ranks: int
    fsdp: bool = False
    nodes: int = 1
    separate: bool = False

    @classmethod
    def parse(cls, name: str) -> Layout:
        """Read a name such as ``2x2-fsdp-4n-separate``. Raises ``ValueError``."""
        if not (match := _NAME.fullmatch(name)):
            raise ValueError(
                f"{name!r} is not a layout. Use REPLICASxRANKS[-fsdp][-NODESn][-separate] with 1 to 9 "
                "replicas of 1 to 3 ranks, such as 2x2-fsdp-4n."
            )
        layout = cls(int(match[1]), int(match[2]), bool(match[3]), int(match[4] or 1), bool(match[5]))
        if layout.replicas % layout.nodes and (layout.nodes % layout.replicas or layout.ranks % layout.span):
            raise ValueError(f"The ranks of {name} cannot be divided evenly. Use another number of nodes.")
        if layout.replicas == 1 and layout.nodes > 1:
            raise ValueError(f"{name} has one replica, which runs without a lighthouse. Use one node.")
        if layout.separate and layout.nodes == 1:
            raise ValueError(f"{name} has a separate lighthouse but only one node. Add -2n before -separate.")
        return layout

    def __str__(self) -> str:
        nodes = f"-{self.nodes}n" * (self.nodes > 1)
        return f"{self.replicas}x{self.ranks}{'-fsdp' * self.fsdp}{nodes}{'-separate' * self.separate}"

    @property
    def span(self) -> int:
        """The number of nodes per replica."""
        return max(1, self.nodes // self.replicas)

    def replicas_on(self, node: int) -> set[int]:
        """Return the replicas that have a rank on ``node``."""
        count = max(1, self.replicas // self.nodes)
        return {node // self.span * count + index for index in range(count)}


LAYOUTS = tuple(
    Layout.parse(name)
    for name in (
        *("2x1", "2x2-fsdp", "2x1-2n", "2x2-4n-separate", "3x1"),
        *("2x2", "2x1-fsdp-2n-separate", "2x2-fsdp-4n", "2x2-2n-separate", "4x1-4n"),
    )
)
"""Consecutive seeds cycle through these."""
CHECKPOINT_LAYOUTS = tuple(
    Layout.parse(name) for name in ("1x2-fsdp", "2x2", "1x2", "2x2-fsdp", "2x1", "1x1", "1x3-fsdp")
)
"""With ``--checkpoints``, consecutive seeds cycle through these."""
