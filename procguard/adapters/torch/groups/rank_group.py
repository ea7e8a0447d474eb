"""``RankGroup``: small collectives among the ranks of a replica, separate from those of the model."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from procguard.adapters.patching import replaced
from procguard.adapters.torch.groups.quorum import short_error_message
from procguard.errors import CheckpointError, ReplicaGroupLost, UsageError
from procguard.system.network.addresses import (
    GLOO_INTERFACES,
    extra_gloo_environment,
    gloo_environment,
    reachable_address,
)
from procguard.system.open_files import extend_limit

T = TypeVar("T")

TIMEOUT = timedelta(minutes=30)
POLL = timedelta(seconds=0.25)
FULL_MESH_RANKS_MAX = 128
"""A full mesh needs one socket per rank in each process, whose limit is often 1,024 open files."""


def select_gloo_interface() -> None:
    """Keep Gloo off loopback in a replica that spans nodes, under launchers other than ``procguard-run``."""
    if _spans_nodes():
        os.environ.update(gloo_environment(reachable_address(os.environ.get("MASTER_ADDR")), os.environ))


def _spans_nodes() -> bool:
    return "WORLD_SIZE" in os.environ and os.environ.get("LOCAL_WORLD_SIZE") != os.environ["WORLD_SIZE"]


def _new_group(size: int) -> Any:
    """Create a Gloo group of all ranks.

    ``new_group`` ignores Gloo's options, and reads only the environment.
    """
    variables = {}
    if _spans_nodes():
        variables = extra_gloo_environment(os.environ, has_gloo_group="gloo" in dist.get_backend_config())
    if size > FULL_MESH_RANKS_MAX:
        if torch.__version__ >= "2.8":
            variables["TORCH_GLOO_LAZY_INIT"] = "1"  # the collectives use only a rank's neighbors in a ring
        else:
            extend_limit(size * len(os.environ.get(GLOO_INTERFACES, "").split(",")))
    select_gloo_interface()
    with replaced(os.environ, variables):
        return dist.new_group(backend="gloo", timeout=TIMEOUT)


class RankGroup:
    """A Gloo group that every rank must create. Collectives raise ``ReplicaGroupLost`` if a rank has failed.

    ``check`` is called periodically during a wait, and can raise to abort it.
    """

    def __init__(self, rank: int, size: int, check: Callable[[], None] = lambda: None) -> None:
        self.rank = rank
        self.size = size
        self.check = check
        self._group = _new_group(size) if size > 1 else None

    def begin_max(self, values: Sequence[int]) -> Callable[[], list[int]]:
        """Start an all-reduce with ``MAX``, and return a function that waits for the result."""
        return self._begin_all_reduce(values, dist.ReduceOp.MAX)

    def begin_any(self, flags: Sequence[bool]) -> Callable[[], list[bool]]:
        """Start a logical OR of up to 63 flags, and return a function that waits for the result.

        They travel as one number, because Gloo passes each of a few numbers around its ring separately.
        """
        if self._group is None:
            return partial(list, flags)
        bits = sum(1 << index for index, flag in enumerate(flags) if flag)
        wait = self._begin_all_reduce([bits], dist.ReduceOp.BOR)

        def result() -> list[bool]:
            (union,) = wait()
            return [bool(union >> index & 1) for index in range(len(flags))]

        return result

    def _begin_all_reduce(self, values: Sequence[int], operation: Any) -> Callable[[], list[int]]:
        if self._group is None:
            return partial(list, values)
        tensor = torch.tensor(values, dtype=torch.int64, device="cpu")
        work = dist.all_reduce(tensor, operation, self._group, async_op=True)

        def result() -> list[int]:
            self._wait(work)
            reduced: list[int] = tensor.tolist()
            return reduced

        return result

    def gather(self, value: Any) -> list[Any]:
        """Return every rank's value. Values are sent as JSON, so tuples arrive as lists."""
        content = json.dumps(value).encode()
        if self._group is None:
            return [json.loads(content)]
        (length,) = self.begin_max([len(content)])()
        own = torch.frombuffer(bytearray(content.ljust(length)), dtype=torch.uint8)
        gathered = [torch.empty_like(own) for _ in range(self.size)]
        self._wait(dist.all_gather(gathered, own, self._group, async_op=True))
        return [json.loads(encoded.numpy().tobytes()) for encoded in gathered]

    def send(self, rank: int, content: bytes) -> None:
        """Send to a rank that calls ``receive``. Both block without calling ``check``."""
        self._transfer(dist.send, rank, bytearray(len(content).to_bytes(8, "little")))
        self._transfer(dist.send, rank, bytearray(content))

    def receive(self, rank: int) -> bytearray:
        length = int.from_bytes(self._transfer(dist.recv, rank, bytearray(8)), "little")
        return self._transfer(dist.recv, rank, bytearray(length))

    def _transfer(self, operation: Callable[..., object], rank: int, buffer: bytearray) -> bytearray:
        try:
            if buffer:  # Gloo closes the connection if a wait for a send times out, so this cannot poll
                operation(torch.frombuffer(buffer, dtype=torch.uint8), rank, self._group)
        except RuntimeError as error:
            raise _lost(error) from None
        return buffer

    def run_on_all_ranks(self, function: Callable[[], T]) -> T:
        """Call ``function``. If any rank raises ``UsageError`` or ``CheckpointError``, all ranks do."""
        try:
            result = function()
        except (UsageError, CheckpointError) as error:
            self.gather([isinstance(error, UsageError), str(error)])
            raise
        for is_usage, text in filter(None, self.gather(None)):
            raise UsageError(text) if is_usage else CheckpointError(text)
        return result

    def _wait(self, work: Any) -> None:
        while True:
            # ``wait`` raises the same type for a timeout as for a failure. Only the error of an operation
            # that had already ended is certain to be a failure.
            has_ended = work.is_completed()
            try:
                work.wait(POLL)
                return
            except RuntimeError as error:
                if has_ended:
                    raise _lost(error) from None
            self.check()


def _lost(error: RuntimeError) -> ReplicaGroupLost:
    return ReplicaGroupLost(f"another rank has failed ({short_error_message(error)}); restart all ranks")
