"""What the benchmark tells a script to do. Scripts import this before PyTorch, so it must stay light."""

from __future__ import annotations

import json
from typing import NamedTuple

PROCGUARD, TORCHRUN, DLROVER = "procguard", "torchrun", "dlrover"
PEERS = PROCGUARD, TORCHRUN, DLROVER

LAUNCHED = "launched"
"""The event at which the benchmark starts a launcher."""
HOLD = "hold"
"""The event after which a script waits for the file ``RELEASE``, so that the benchmark can measure it."""
RELEASE = "release"
SNAPSHOT = "snapshot"
"""The event that names the step to which ProcGuard would return after a kill at that moment."""
FIGURES = "figures"
"""The event whose ``detail`` is a JSON object with numbers that the script has measured."""


class Workload(NamedTuple):
    """A Llama and its batch. On a CPU, each step sleeps for ``sleep_s`` in place of a GPU."""

    vocabulary: int
    width: int
    feed_forward: int
    layers: int
    heads: int
    key_value_heads: int
    rows: int
    tokens: int
    device: str = "cuda"
    sleep_s: float = 0.0

    @property
    def compiler(self) -> str:
        """The backend of ``torch.compile``. On a CPU, Inductor would spend minutes in a C++ compiler."""
        return "inductor" if self.device == "cuda" else "aot_eager"

    @property
    def parameters(self) -> int:
        key_value_width = self.width // self.heads * self.key_value_heads
        attention = 2 * self.width * (self.width + key_value_width)
        layer = attention + 3 * self.width * self.feed_forward + 2 * self.width
        return self.layers * layer + 2 * self.vocabulary * self.width + self.width

    @property
    def state_bytes(self) -> int:
        """The size of the weights and of AdamW's two moments, in float32."""
        return 3 * 4 * self.parameters


FULL = Workload(
    vocabulary=32000,
    width=2048,
    feed_forward=5632,
    layers=22,
    heads=32,
    key_value_heads=4,
    rows=8,
    tokens=2048,
)
TINY = Workload(
    vocabulary=256,
    width=32,
    feed_forward=64,
    layers=2,
    heads=2,
    key_value_heads=1,
    rows=2,
    tokens=16,
    device="cpu",
    sleep_s=0.1,
)


class Plan(NamedTuple):
    """One job.

    Attributes:
        model: the directory with the initial weights.
        hold_after: the step after which the first attempt holds. With 0, it never does.
        kills_itself: whether the worker sends itself SIGKILL when the hold ends.
        save_after: the steps after which a peer saves. ProcGuard chooses its own.
        snapshot_every: replaces ProcGuard's default in the loop.
    """

    workload: Workload
    model: str
    peer: str = ""
    is_compiled: bool = False
    steps: int = 0
    hold_after: int = 0
    kills_itself: bool = False
    save_after: tuple[int, ...] = ()
    snapshot_every: int | None = None

    def encode(self) -> str:
        return json.dumps(self._asdict())

    @classmethod
    def decode(cls, text: str) -> Plan:
        plan = cls(**json.loads(text))
        return plan._replace(workload=Workload(*plan.workload), save_after=tuple(plan.save_after))
