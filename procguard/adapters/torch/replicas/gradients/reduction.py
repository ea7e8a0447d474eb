"""Averages the gradients of one backward pass. All replicas send their buckets in the same order.

1. The DDP wrapper passes arriving gradients to ``record``, and calls ``ready`` for the *watched* ones, which
   may complete a bucket. Each gradient is multiplied by this replica's weight, such as 1/3, as it is copied
   into its bucket, so the sum over the replicas is the average.
2. A bucket is sent once it and all earlier ones are complete. ``LaunchOrder`` learns a good order. With
   several ranks per replica, ``RankExchange`` also sums the bucket among them.
3. ``finish`` sends the rest, with zeros for missing gradients, and waits. It then reads the *extras*, a few
   numbers at the end of each bucket that were summed along with the gradients.

Meanwhile, ``FiniteCheck`` looks for NaN. Suppose that one replica of three has some, and that
``on_nonfinite`` is "exclude", as it is by default in ``prepare``. It normally finds out after buckets have
been sent, so the step is discarded. The retry checks ``BEFORE_FIRST_BUCKET``. That replica is then
*excluded*: it sends zeros, and a flag in the extras, from which all replicas know to multiply the sum by 3/2.

In this module, ``number`` is a bucket's index, and ``index`` is a parameter's index within its bucket. The
*statistics* are the running means and variances of batch norm, which are averaged too.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from enum import Enum, auto
from functools import partial
from itertools import accumulate
from typing import Any

import torch
import torch.distributed as dist

from procguard.adapters.torch.replicas.gradients.bucket import Bucket
from procguard.adapters.torch.replicas.gradients.launch_order import LaunchOrder
from procguard.adapters.torch.replicas.gradients.nonfinite import LAST_CHECK_FINITE, FiniteCheck
from procguard.adapters.torch.replicas.gradients.rank_exchange import RankExchange
from procguard.adapters.torch.replicas.gradients.readback import Readback
from procguard.adapters.torch.replicas.gradients.running_statistics import RunningStatistics
from procguard.adapters.torch.replicas.loop.state import contribution_of
from procguard.arrays.dtensors import local
from procguard.client.step.replica import Replica
from procguard.containment.error_log import record_failed_step
from procguard.errors import CollectiveError, ProcGuardError, UsageError, without_frames

POSITION = 0
FLAGS = 1
"""Offsets into a bucket's extras: ``[position | excluded, needs repair, one "finite" flag per rank]``.

The position is how late the bucket became ready, for ``LaunchOrder``. The flags are those of ``FiniteCheck``.
"""


class _CheckTime(Enum):
    """When the host reads whether this replica's gradients are finite."""

    BEFORE_FIRST_BUCKET = auto()
    """In a retry, or after an exclusion. Nothing is sent during the pass, so zeros can still be sent."""
    BEFORE_LAST_BUCKET = auto()
    """The usual time on a CPU. Without a barrier, the peers could commit once they have that bucket."""
    WITH_EXTRAS = auto()
    """The usual time on a GPU. That is normally just before the commit, so ``backward`` needs no sync."""


class Reduction:
    """The all-reduce of one backward pass. ``local_group`` also sums the buckets within the replica."""

    def __init__(
        self,
        manager: Replica,
        buckets: list[Bucket],
        statistics: RunningStatistics,
        local_group: Any,
        check: FiniteCheck | None,
        order: LaunchOrder | None,
    ) -> None:
        self._manager = manager
        self._buckets = buckets
        self._local_group = local_group
        self._rank: int = 0 if local_group is None else local_group.rank()
        ranks = 1 if local_group is None else local_group.size()
        device = local(buckets[0].parameters[0]).device
        self._exchange = RankExchange(local_group, device, manager.waiting_for_peers) if ranks > 1 else None

        self._missing = [set(range(len(bucket.parameters))) for bucket in buckets]
        self._uncopied: list[list[int]] = [[] for _ in buckets]
        # ``last`` has the gradients that are likely to complete the bucket. ``large`` has the large CPU
        # gradients, which are copied as soon as they arrive.
        self._watched = [bucket.last | bucket.large for bucket in buckets]
        """Includes a missing gradient of each incomplete bucket, so none can become complete unnoticed."""
        self._last_arrived: dict[int, int] = {}
        self._first_indices = list(accumulate(map(len, self._missing), initial=0))
        self._positions: dict[int, int] = {}
        """Maps a bucket's index to the number of buckets that became ready before it."""
        self._num_sent = 0
        self._works: list[Any] = []
        self._stream: Any = None
        self._has_failed = False

        self.step = manager.steps_begun()
        self.is_non_participant = False
        """Whether this replica contributes no gradients, for example while it loads a peer's state."""
        self._quorum_id = 0
        self._order = order
        replica_weight = self._await_quorum()
        self._scale = replica_weight / ranks
        # Until an order has been learned, send the buckets by index, and measure when each becomes ready.
        learned = None if order is None else order.begin(self._quorum_id, len(buckets))
        self._bucket_order = learned or list(range(len(buckets)))
        self._measures_order = order is not None and learned is None and len(buckets) > 1

        self._statistics = statistics
        self._check = check
        if check is not None:
            check.begin()
        self._can_sync_at_commit = device.type == "cuda" and getattr(manager, "confirms_steps", False)
        """The GPU-to-host sync may reveal an error, so it can wait only if a barrier precedes each commit."""
        if check is not None and check.defers_allreduce:
            self._check_time = _CheckTime.BEFORE_FIRST_BUCKET
        elif self._can_sync_at_commit:
            self._check_time = _CheckTime.WITH_EXTRAS
        else:
            self._check_time = _CheckTime.BEFORE_LAST_BUCKET
        self._pending_readback: Readback | None = None
        if self._check_time is not _CheckTime.BEFORE_FIRST_BUCKET:
            self._reduce_statistics()

    def watched(self) -> list[int]:
        """Return the IDs of the parameters that need a call of ``ready``. Others can be recorded later."""
        pairs = zip(self._buckets, self._watched, strict=True)
        return [id(bucket.parameters[index]) for bucket, indices in pairs for index in indices]

    def record(self, slots: Iterable[tuple[int, int]]) -> bool:
        """Accept gradients, as ``(bucket, index)``. Return False if one of them has arrived before."""
        for number, index in slots:
            missing = self._missing[number]
            if index not in missing:
                return False
            missing.remove(index)
            self._uncopied[number].append(index)
            self._last_arrived[number] = index
        return True

    def use_current_stream(self, parameter: torch.Tensor) -> None:
        """Copy the pending gradients on their own CUDA stream, and switch to the current stream.

        Call before recording a gradient that may be on another stream, as those of FSDP are.
        """
        if not parameter.is_cuda:
            return
        stream = torch.cuda.current_stream(parameter.device)
        if self._stream is not None and self._stream != stream:
            with torch.cuda.stream(self._stream):
                for number in [number for number, indices in enumerate(self._uncopied) if indices]:
                    self._copy_to_bucket(number)
            stream.wait_stream(self._stream)
        self._stream = stream

    def ready(self, number: int, index: int) -> list[int]:
        """Act on a recorded gradient. Returns the IDs of further parameters to watch."""
        missing = self._missing[number]
        watched = self._watched[number]
        if index in watched:
            self._copy_to_bucket(number)
        if self._exchange is not None:
            self._exchange.poll()
        may_send = self._check_time is not _CheckTime.BEFORE_FIRST_BUCKET
        while may_send and self._num_sent < len(self._bucket_order):
            if self._missing[self._bucket_order[self._num_sent]]:
                break
            self._start_next()
        if not watched.isdisjoint(missing):
            return []
        watched |= missing  # the order has changed, so any of them may be the last
        return [id(self._buckets[number].parameters[index]) for index in missing]

    def finish(self) -> None:
        """Reduce the remaining buckets, and make subsequent computation wait for all reductions."""
        if not self._has_failed and any(bucket.was_overwritten() for bucket in self._buckets):
            error = UsageError(
                "another wrapper or hook, such as torch's DistributedDataParallel, overwrote gradients while "
                "they were being averaged across replicas; apply that wrapper first and pass the result to "
                "procguard.adapters.torch.prepare()"
            )
            self.fail(UsageError(str(error)))
            raise error
        for number, (bucket, missing) in enumerate(zip(self._buckets, self._missing, strict=True)):
            # The next pass watches the gradient that came last, and one that never came.
            bucket.last = {self._last_arrived.get(number, 0), *sorted(missing)[:1]}
            if missing or self._uncopied[number]:
                self.use_current_stream(bucket.parameters[0])
                self._uncopied[number] += missing
                missing.clear()
                self._copy_to_bucket(number)
        if self._check_time is _CheckTime.BEFORE_FIRST_BUCKET:
            self._zero_if_excluded()
            self._reduce_statistics()
        while self._num_sent < len(self._bucket_order):
            self._start_next()
        if self._exchange is not None:
            self._exchange.finish()
        while self._works:
            self._works.pop(0).synchronize()
        self._read_extras()
        for bucket in self._buckets:
            bucket.release_if_sharded()

    def sync_before_commit(self) -> None:
        """Complete the GPU-to-host sync if ``finish`` postponed it. This can still fail the step."""
        unread = self._pending_readback
        self._pending_readback = None
        if unread is not None and self._manager.errored() is None:  # a sync could hang after a failure
            self._apply_extras(unread.values(), gradients_in_use=True)

    def abort(self) -> None:
        """Abandon the started all-reduces, and replace the memory that they may still write to."""
        error = RuntimeError("a backward pass was not finished")
        for work in self._works:
            work.give_up(error)
        if self._num_sent and self.step == self._manager.steps_begun():
            self.fail(error)  # another backward pass would send the started buckets twice
        for number in self._bucket_order[: self._num_sent]:
            if (bucket := self._buckets[number]).flat is not None:
                bucket.discard_buffer(bucket.flat)

    def fail(self, error: Exception) -> None:
        self._has_failed = True
        self._manager.report_error(without_frames(error))

    def retry(self, reason: str) -> None:
        """Discard the step so that it is retried, without marking this replica or its batch as faulty."""
        self.fail(CollectiveError(reason, self._quorum_id))

    def _await_quorum(self) -> float:
        """Set ``is_non_participant`` and ``_quorum_id``, and return this replica's weight in the average."""
        try:
            self.is_non_participant = not self._manager.is_participating()
            if hasattr(self._manager, "quorum_id"):
                self._quorum_id = self._manager.quorum_id()
            # A batch number means that the peers count on this replica's gradients.
            if self.is_non_participant and self._manager.batch_number() is not None:
                raise ProcGuardError("this replica could not heal, so the average would lack its gradients")
            return contribution_of(self._manager).weight
        except UsageError:
            raise
        except Exception as error:  # noqa: BLE001  # e.g. no quorum; should_commit raises the error again
            record_failed_step(error)
            self.fail(error)
            return 1.0

    def _copy_to_bucket(self, number: int) -> None:
        bucket = self._buckets[number]
        indices = sorted(self._uncopied[number])
        self._uncopied[number] = []
        if not self._missing[number]:
            self._positions.setdefault(number, len(self._positions))
        gradients = bucket.gradients(indices)
        if self._check is not None:
            first = self._first_indices[number]
            self._check.add([first + index for index in gradients], list(gradients.values()))
        # A heal may still unfreeze parameters of a non-participant, which then need the averaged gradients.
        bucket.fill(indices, gradients, self._scale, include_frozen=self.is_non_participant)

    def _results(self, check: FiniteCheck) -> dict[str, torch.Tensor]:
        contributes = bool(self._scale) and not self.is_non_participant
        return check.results(self._first_indices[-1], contributes=contributes)

    def _zero_if_excluded(self) -> None:
        """Read the check's results now, and zero all buckets if this replica is excluded."""
        if self._check is None:
            return
        on_host = {key: tensor.tolist() for key, tensor in self._results(self._check).items()}
        is_excluded = self._check.on_read(on_host)
        if is_excluded:
            self._scale = 0.0
            for bucket in self._buckets:
                indices = range(len(bucket.parameters))
                bucket.fill(indices, bucket.gradients(indices), 0.0)

    def _reduce_statistics(self) -> None:
        excludes = self._check is not None and self._check.exclusion_enabled
        if (values := self._statistics.gather(self._scale, repair=excludes)) is not None:
            if self._local_group is not None:
                dist.all_reduce(values, group=self._local_group)
            self._reduce(values)

    def _start_next(self) -> None:
        """Start the all-reduce of the next bucket. The last one also carries the check's flags."""
        number = self._bucket_order[self._num_sent]
        self._num_sent += 1
        extras = {POSITION: self._positions[number] / len(self._buckets)} if self._measures_order else {}
        if self._num_sent == len(self._bucket_order):
            if self._check_time is _CheckTime.BEFORE_LAST_BUCKET:
                self._zero_if_excluded()
            if self._check is not None and self._check.exclusion_enabled:
                is_checked = self._check_time is not _CheckTime.WITH_EXTRAS
                flags = self._check.flags(self._rank, is_checked=is_checked)
                extras |= {FLAGS + index: value for index, value in flags.items()}
        bucket = self._buckets[number]
        flat = bucket.tensor_to_reduce(extras)
        # ``on_lost`` runs if the all-reduce is abandoned, after which it may still write to the bucket.
        average = partial(self._reduce, on_lost=partial(_replace_memory, bucket, bucket.flat, self._stream))
        if self._exchange is None:
            average(flat)
        else:
            self._exchange.start(flat, average)

    def _reduce(self, values: torch.Tensor, on_lost: Callable[[], None] | None = None) -> Any:
        if self._has_failed:
            return None
        try:
            work = self._manager.allreduce(values, "sum", on_lost=on_lost)
        except UsageError:
            raise
        except Exception as error:  # noqa: BLE001  # report it instead of raising it into autograd
            record_failed_step(error)
            self.fail(error)
            return None
        self._works.append(work)
        return work

    def _read_extras(self) -> None:
        """Copy what ``_apply_extras`` needs to the host. Wait for it now, or else before the commit.

        One transfer carries whichever of these apply::

            "uses", number   for each parameter of that bucket, how many ranks had a gradient
            "positions"      how late each bucket became ready, while the order is being measured
            "flags"          the check's flags, if ``on_nonfinite="exclude"``
            "summaries"      this rank's own ``check.results``, which show a NaN
        """
        check = self._check
        includes_check = self._check_time is _CheckTime.WITH_EXTRAS
        results = self._results(check) if check is not None and includes_check else {}
        if any(bucket.flat is None for bucket in self._buckets):
            return  # a bucket's reduction was aborted, so the step has failed
        wanted: dict[Hashable, torch.Tensor] = {}
        contributed = not self.is_non_participant
        for number, bucket in enumerate(self._buckets):
            # In a joining replica's warm-up step (its *rehearsal*), every parameter looks unused, but the
            # training loop still expects gradients.
            if bucket.may_have_unused(contributed=contributed) and not self._manager.is_rehearsing():
                # A parameter that no replica has used gets ``grad=None`` instead of zeros.
                wanted["uses", number] = bucket.use_counts()
        expects_exclusion = check is not None and check.expects_exclusion
        # Dropping unused gradients and rescaling after an exclusion must precede the script's use of them.
        must_read_now = bool(wanted) or not self._can_sync_at_commit or expects_exclusion
        if self._measures_order:
            positions = [bucket.extras()[POSITION].real.float() for bucket in self._buckets]
            wanted["positions"] = torch.stack(positions)
        if check is not None and check.exclusion_enabled:
            wanted["flags"] = self._buckets[self._bucket_order[-1]].extras()[FLAGS:]
        if check is not None and includes_check and not results:
            # This replica had no samples, so there is no result to wait for.
            check.decide_exclusion(are_finite=None)
        wanted.update(results.items())
        if wanted and must_read_now:
            self._apply_extras(Readback(wanted).values(), gradients_in_use=False)
        elif wanted:
            self._pending_readback = Readback(wanted)

    def _apply_extras(self, extras: dict[Hashable, list[float]], *, gradients_in_use: bool) -> None:
        """Act on the values of ``_read_extras``. ``gradients_in_use`` means that ``backward`` has ended."""
        if self._check is not None and "summaries" in extras:
            self._check.on_read(extras)
        if self._has_failed or self._manager.errored() is not None:
            return  # the step has failed, so the extras were not reduced
        if self._order is not None and "positions" in extras:
            self._order.propose(self._quorum_id, extras["positions"])
        correction = 1.0
        if self._check is not None and "flags" in extras:
            correction = self._check.rescale_factor(
                extras["flags"], self._rank, gradients_in_use=gradients_in_use
            )
        if correction != 1:
            self._statistics.rescale(correction)
        for number, bucket in enumerate(self._buckets):
            if correction != 1:
                bucket.tensor_to_reduce({}).mul_(correction)
            if ("uses", number) in extras:
                bucket.drop_unused(extras["uses", number])


def num_extras_needed(check: FiniteCheck | None, order: LaunchOrder | None, ranks: int) -> int:
    if check is not None and check.exclusion_enabled:
        return FLAGS + LAST_CHECK_FINITE + ranks
    return 0 if order is None else FLAGS


def _replace_memory(bucket: Bucket, flat: torch.Tensor, stream: Any) -> None:
    """Give a bucket new memory, allocated on the same CUDA stream as its old memory."""
    if stream is None:
        bucket.discard_buffer(flat)
        return
    current = torch.cuda.current_stream(stream.device)
    stream.wait_stream(current)
    with torch.cuda.stream(stream):
        bucket.discard_buffer(flat)
    current.wait_stream(stream)
