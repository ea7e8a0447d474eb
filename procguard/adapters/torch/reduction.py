"""The gradient reduction of one backward pass.

Buckets are reduced in the same order on all replicas, whatever order their gradients arrive in. Errors that a
peer can cause are reported to the Manager instead of being raised into autograd.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

import torch
import torch.distributed as dist

from procguard.adapters.torch.bucket import Bucket
from procguard.adapters.torch.loop import share_of
from procguard.adapters.torch.nonfinite import FiniteCheck
from procguard.adapters.torch.running_statistics import RunningStatistics
from procguard.client.checkpoint.shards import local
from procguard.errors import ProcGuardError, UsageError, without_frames


class Reduces(Protocol):
    """The Manager methods that gradient averaging uses."""

    def require_alike(self, description: str) -> Callable[[], None]: ...

    def num_participants(self) -> int: ...

    def allreduce(self, buffers: Any, op: Any = "avg", *, on_lost: Any = None) -> Any: ...

    def report_error(self, error: Exception) -> None: ...

    def errored(self) -> Exception | None: ...

    def steps_begun(self) -> int: ...

    def batch_number(self) -> int | None: ...

    def is_participating(self) -> bool: ...

    @property
    def use_async_quorum(self) -> bool: ...

    def register_state_dict_fn(
        self, key: str, load_state_dict: Callable[[Any], None], state_dict: Callable[[], Any]
    ) -> None: ...


class Reduction:
    """Averages buckets across replicas.

    Args:
        local_group: if given, each bucket is first summed over these ranks of the replica. That also happens
            in a failed step, because the other ranks may not know of the failure yet.
        check: detects non-finite gradients, if given.
    """

    def __init__(
        self,
        manager: Reduces,
        buckets: list[Bucket],
        statistics: RunningStatistics,
        local_group: Any,
        check: FiniteCheck | None,
    ) -> None:
        self._manager = manager
        self._buckets = buckets
        self._local_group = local_group
        self._missing = [set(range(len(bucket.parameters))) for bucket in buckets]
        self._started = 0
        self._local_sum: tuple[Bucket, Any] | None = None
        self._works: list[Any] = []
        self._stream: Any = None
        self._has_failed = False
        self.step = manager.steps_begun()
        self.gives_frozen = False
        self._scale = self._share() / (1 if local_group is None else local_group.size())
        self._statistics = statistics
        self._check = check
        if self._check is not None:
            self._check.begin()
        self._defers = self._check is not None and self._check.defers
        if not self._defers:
            self._reduce_preamble()

    def awaits(self, bucket: int, index: int) -> bool:
        """Return whether this gradient has yet to arrive."""
        return index in self._missing[bucket]

    def ready(self, bucket: int, index: int) -> None:
        """Take a gradient, and start reducing the buckets that are complete."""
        self._missing[bucket].remove(index)
        self._take(self._buckets[bucket], index)
        while not self._defers and self._started < len(self._buckets) and not self._missing[self._started]:
            self._start_next()

    def finish(self) -> None:
        """Reduce the remaining buckets, and order later work after all reductions."""
        if not self._has_failed and any(bucket.was_overwritten() for bucket in self._buckets):
            error = UsageError(
                "another wrapper or hook, such as torch's DistributedDataParallel, overwrote gradients while "
                "they were being averaged across replicas; apply that wrapper first and pass the result to "
                "procguard.adapters.torch.prepare()"
            )
            self.fail(UsageError(str(error)))
            raise error
        for bucket, missing in zip(self._buckets, self._missing, strict=True):
            for index in sorted(missing):
                self._take(bucket, index)
        if self._defers:
            self._judge()
            self._reduce_preamble()
        while self._started < len(self._buckets):
            self._start_next()
        self._finish_local_sum()
        for work in self._works:
            work.synchronize()
        correction = 1.0 if self._check is None else self._check.correction()
        if correction != 1:
            self._statistics.rescale(correction)
        for bucket in self._buckets:
            if correction != 1:
                bucket.operand().mul_(correction)
            if bucket.tracks_use and self._manager.errored() is None:
                bucket.drop_unused(contributed=not self.gives_frozen)
            bucket.end()

    def give_up(self) -> None:
        """Fail the step after an interrupted backward pass: a retry would resend the first buckets."""
        error = RuntimeError("a backward pass was not finished")
        for work in self._works:
            work.give_up(error)
        if self._started and self.step == self._manager.steps_begun():
            self.fail(error)
        for bucket in self._buckets[: self._started]:
            if bucket.flat is not None:
                bucket.lose(bucket.flat)

    def fail(self, error: Exception) -> None:
        """Prevent the step from committing."""
        self._has_failed = True
        self._manager.report_error(without_frames(error))

    def _share(self) -> float:
        """Return this replica's weight in the average, which is applied for free during the bucket copy."""
        try:
            self.gives_frozen = not self._manager.is_participating()
            if self.gives_frozen and self._manager.batch_number() is not None:
                raise ProcGuardError("this replica could not heal, so the average would lack its gradients")
            return share_of(self._manager).weight
        except UsageError:
            raise
        except Exception as error:  # noqa: BLE001  # no quorum, or a lost rank: should_commit raises it again
            self.fail(error)
            return 1.0

    def _take(self, bucket: Bucket, index: int) -> None:
        if bucket.parameters[index].is_cuda:  # FSDP delivers gradients on its own streams
            stream = torch.cuda.current_stream(bucket.parameters[index].device)
            if self._stream is not None and self._stream != stream:
                stream.wait_stream(self._stream)
            self._stream = stream
        if self._check is not None and (gradient := bucket.parameters[index].grad) is not None:
            self._check.add(local(gradient).detach())  # cheapest here, as the copy then reads from the cache
        bucket.take(index, self._scale, gives_frozen=self.gives_frozen)

    def _judge(self) -> None:
        if self._check is not None and self._check.judge(bool(self._scale) and not self.gives_frozen):
            self._scale = 0.0
            for bucket in self._buckets:
                for index in range(len(bucket.parameters)):
                    bucket.take(index, 0.0)

    def _reduce_preamble(self) -> None:
        excludes = self._check is not None and self._check.excludes
        if (values := self._statistics.gather(self._scale, repair=excludes)) is not None:
            if self._local_group is not None:
                dist.all_reduce(values, group=self._local_group)
            self._reduce(values)
        if self._check is not None and excludes and not self._has_failed:
            self._reduce(self._check.summary())

    def _start_next(self) -> None:
        bucket = self._buckets[self._started]
        self._started += 1
        if self._started == len(self._buckets) and not self._defers:
            self._judge()  # no replica can commit without the last bucket
        if self._local_group is None:
            self._reduce_bucket(bucket)
            return
        work = dist.all_reduce(bucket.operand(), group=self._local_group, async_op=True)
        self._finish_local_sum()
        self._local_sum = bucket, work

    def _finish_local_sum(self) -> None:
        if self._local_sum is not None:
            (bucket, work), self._local_sum = self._local_sum, None
            work.wait()
            self._reduce_bucket(bucket)

    def _reduce_bucket(self, bucket: Bucket) -> None:
        self._reduce(bucket.operand(), partial(bucket.lose, bucket.flat))

    def _reduce(self, values: torch.Tensor, on_lost: Callable[[], None] | None = None) -> None:
        if self._has_failed:
            return
        try:
            self._works.append(self._manager.allreduce(values, "sum", on_lost=on_lost))
        except UsageError:
            raise
        except Exception as error:  # noqa: BLE001  # as in _share
            self.fail(error)
