"""Reads an ``IterableDataset`` by a ``stream_plan``. The read position advances only when a step commits.

``ElasticLoader`` uses this for streams. A stream consists of *shards*, such as files. Each open shard
occupies a *lane*, and has a *cursor* at its first unread sample. The cursors make up the stream's *position*.
Here is a step with two ranks, two lanes and batches of 4, so that the global batch has the indices 0 to 7:

1. Both ranks derive the same plan from the committed position: lane 0 fills 0-3, and lane 1 fills 4-7.
2. Rank 0 trains on 0-3, so it reads lane 0. Rank 1 reads lane 1, whose shard runs out after 3 samples.
3. They ``exchange`` the new cursors. Both put the next shard in lane 1, and a second round fills index 7.
4. They ``propose`` the new position, which takes effect if the step commits.

Every rank thus knows the whole position, and can continue any shard if a replica fails.

A *share* is normally one replica's data in a step, and a *place* is one batch of it. ``current_step()`` is
the job's step. The Manager's ``state_dict()["step"]`` is lower until this replica has loaded a peer's state.
"""

from __future__ import annotations

import base64
import json
import logging
from contextlib import nullcontext
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader

from procguard.adapters.torch import internals
from procguard.adapters.torch.model.seeding import derived_seed, seeded
from procguard.adapters.torch.replicas.data.batch_order import BatchPosition
from procguard.adapters.torch.replicas.data.batch_schedule import BatchSchedule, batch_order
from procguard.adapters.torch.replicas.data.job_values import job_maximum
from procguard.adapters.torch.replicas.data.shard_readers import Key, ShardReaders
from procguard.adapters.torch.replicas.data.shards import Shards
from procguard.adapters.torch.replicas.data.stream_plan import Cursor, Position, Report, StepPlan
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.client.progress import slow_work
from procguard.errors import ProcGuardError, UsageError

SHARD_STRIDE = 10**9
"""In error reports, a sample's ID is ``shard * SHARD_STRIDE + position in the shard``."""

_log = logging.getLogger(__name__)


class _StepStart(NamedTuple):
    """A step's number and the position at which it begins. After a manual reset, None matches any step."""

    step: int | None
    position: Position


class StreamSchedule(BatchSchedule):
    """A schedule that also holds a stream's read position, which the Manager's counters do not determine."""

    _committed = _StepStart(0, Position())
    _pending: _StepStart | None = None

    def committed(self) -> _StepStart:
        """Return where the next step begins. Adopt the proposed position if its step has committed."""
        if self._pending is not None and self._pending.step == self.manager.state_dict()["step"]:
            self._committed = self._pending
        return self._committed

    def propose(self, position: Position) -> None:
        """Stage a position that takes effect only if the current step commits."""
        self._pending = _StepStart(self.manager.current_step() + 1, position)

    def restore(self, step: int | None, position: Position) -> None:
        self._committed = _StepStart(step, position)
        self._pending = None

    @property
    def epoch(self) -> int:
        return self.committed().position.epoch

    @property
    def step_ends_epoch(self) -> bool:
        return self._pending is not None and self._pending.position.epoch > self._committed.position.epoch

    @property
    def samples_per_epoch(self) -> int | None:
        return None

    def _enter_step(self) -> None:
        self.manager.finish_healing()  # the position must be current before any sample is read
        # This drops the position that a discarded attempt has proposed.
        self.restore(*self.committed())
        super()._enter_step()


class StreamSource:
    """Reads and collates this rank's batches. See ``ElasticLoader`` for the arguments."""

    def __init__(
        self,
        manager: Any,
        loader: DataLoader[Any],
        seed_collate_fn: bool,
        *,
        shuffle_buffer: int,
        open_shards: int | None,
        seed: int,
        batches_per_step: int,
        group_rank: int | None,
        group_world_size: int | None,
        global_batch_size: int | None,
    ) -> None:
        for name, value, least in (("shuffle_buffer", shuffle_buffer, 0), ("open_shards", open_shards, 1)):
            if value is not None and (not isinstance(value, int) or value < least):
                raise UsageError(f"{name} is {value!r}; use an integer of at least {least}")
        if loader.batch_size is None and global_batch_size is not None:
            raise UsageError("global_batch_size counts samples, so it requires the DataLoader's batch_size")
        self._manager = manager
        self._loader = loader
        self._seed_collate_fn = seed_collate_fn
        self._open_shards = open_shards
        self._shards = Shards(loader.dataset, seed, shuffle_buffer)
        self._layout = f"{self._shards.count} shards, shuffle_buffer={shuffle_buffer}, seed={seed}"
        # A stream has no length, so the size of 1 is a dummy. The order only divides each step among the
        # ranks.
        order = batch_order(
            1, loader.batch_size or 1, batches_per_step, group_rank, group_world_size, False, seed
        )
        description = f", stream of {self._layout}, open_shards={open_shards}"
        self.sampler = StreamSchedule(manager, order, global_batch_size, description)
        self._placeholders = self._shards.probe()
        """Dummy samples. The training loop expects a batch even in a step in which this rank has no data."""
        self._readers = ShardReaders(self._shards, loader)
        self._samples: dict[int, tuple[int, Any]] = {}
        """This rank's samples for the step: maps an index in the global batch to ``(sample ID, sample)``."""
        self._last_read_attempt = 0
        self._epoch = 0
        loop_of(manager).register(manager, "stream", self)

    def read(self, place: BatchPosition) -> Any:
        """Return a batch of the current step. The first call in a step is a collective."""
        attempt = self._manager.steps_begun()
        if self._last_read_attempt != attempt:
            self._last_read_attempt = attempt
            self._samples = {}
            self.begin_pass()
            # A joining replica's warm-up step runs without the peers, so there are no cursors to exchange.
            is_warmup = not self.sampler.contributes and getattr(self._manager, "is_rehearsing", bool)()
            if not is_warmup:
                self._read_step_samples()
        samples = [sample for _, sample in self._assigned(place)]
        order = self.sampler.order
        if len(samples) < order.batch_size:  # the step has failed, or this replica is not participating
            spare = self._placeholders
            samples = [spare[(attempt + i) % len(spare)] for i in range(order.batch_size)]
        # Copy dict samples, because ``collate_fn`` may remove keys that a retry needs.
        samples = [sample.copy() if isinstance(sample, dict) else sample for sample in samples]
        seed = derived_seed(order.seed, 0, order.batch_index(place)) if self._seed_collate_fn else None
        with nullcontext() if seed is None else seeded(seed):
            batch = self._loader.collate_fn(samples if self._loader.batch_size else samples[0])
        return internals.pin_memory(batch) if self._loader.pin_memory and torch.cuda.is_available() else batch

    def begin_pass(self) -> None:
        """In a new epoch, restart non-persistent ``DataLoader`` workers so that they see dataset changes."""
        restarts_workers = self._loader.num_workers and not self._loader.persistent_workers
        if restarts_workers and self._epoch != self.sampler.epoch:
            self._readers.reset()
        self._epoch = self.sampler.epoch

    def sample_ids(self, place: BatchPosition) -> list[int]:
        return [identifier for identifier, _ in self._assigned(place)]

    def state_dict(self) -> dict[str, str]:
        """Return the committed position as a JSON string, which any checkpoint format can store."""
        step, (epoch, opened, cursors) = self.sampler.committed()
        encoded = [
            [cursor.shard, cursor.block, cursor.offset, base64.b64encode(cursor.state).decode()]
            for cursor in cursors
        ]
        state = {"layout": self._layout, "step": step, "epoch": epoch, "opened": opened, "cursors": encoded}
        return {"stream": json.dumps(state)}

    def load_state_dict(self, state_dict: dict[str, str]) -> None:
        """Restore the result of ``state_dict``. An empty dict restarts the stream at the next step."""
        if state_dict == {}:
            _log.warning("The loader state has no stream position; the stream starts from its beginning")
            self.sampler.restore(None, Position())
            return
        try:
            state = json.loads(state_dict["stream"])
            cursors = [Cursor(*fields[:-1], base64.b64decode(fields[-1])) for fields in state["cursors"]]  # type: ignore[call-arg]
            layout = state["layout"]
            step = state["step"]
            position = Position(state["epoch"], state["opened"], tuple(cursors))
        except (KeyError, TypeError, ValueError) as error:
            raise UsageError(
                f"not the state of a streaming loader: {error!r} in {state_dict!r:.200}"
            ) from None
        if layout != self._layout:
            raise UsageError(
                f"the saved position is for a stream with {layout}, but this one has {self._layout}; use the "
                "same settings, or call loader.load_state_dict({}) to start the stream from its beginning"
            )
        self.sampler.restore(step, position)

    def _assigned(self, place: BatchPosition) -> list[tuple[int, Any]]:
        indices = self._global_batch_indices(place) if self.sampler.contributes else ()
        return [self._samples[index] for index in indices if index in self._samples]

    def _global_batch_indices(self, place: BatchPosition) -> range:
        """Return the indices of a batch's samples within the step's global batch.

        The batches are ordered by rank, then by share, then by ``part`` of the gradient accumulation. Each
        rank's indices are therefore contiguous, so that it reads from few shards.
        """
        order = self.sampler.order
        shares = self.sampler.step_shares
        share_in_step = place.share - shares.start
        batch = (order.group_rank * len(shares) + share_in_step) * order.batches_per_step + place.part
        return range(batch * order.batch_size, (batch + 1) * order.batch_size)

    def _read_step_samples(self) -> None:
        """Read and exchange until the global batch is full, and propose the new position. Collective."""
        manager = self._manager
        order = self.sampler.order
        size = len(self.sampler.step_shares) * order.share_size
        lanes = min(size, self._open_shards or size // order.batch_size)
        plan = self._plan(lanes, size)
        parts = range(order.batches_per_step)
        places = [BatchPosition(share, part) for share in self.sampler.own_shares for part in parts]
        local_indices = {index for place in places for index in self._global_batch_indices(place)}
        used_shards: set[Key] = set()
        empty_rounds = 0
        while True:
            try:
                # Without a plan, this rank reads nothing, but the other ranks still need it in each exchange.
                updates = {} if plan is None else self._read_round(plan, local_indices, used_shards)
            except Exception as error:
                self._readers.reset()
                manager.report_error(ProcGuardError(f"reading the stream failed: {error!r}"))
                # Take part in the collective before raising, or this replica's other ranks would hang.
                exchange(manager, order.group_world_size, lanes, {})
                raise
            merged = exchange(manager, order.group_world_size, lanes, updates)
            if merged is None:  # the step has failed
                return
            if plan is not None and merged.keys() != plan.reads.keys():
                manager.report_error(ProcGuardError("the replicas disagree on the position of the stream"))
                plan = None
            if plan is not None:
                cursors = plan.position.cursors
                plan.advance({lane: _report(cursors[lane], update) for lane, update in merged.items()})
            if not any(update.is_short for update in merged.values()):
                break
            empty_rounds = 0 if any(update.samples for update in merged.values()) else empty_rounds + 1
            # Each empty round exhausts a shard, so this covers the rest of the epoch and all of the next.
            if empty_rounds > 2 * self._shards.count:
                raise UsageError(f"{self._shards.name} had no samples in a whole epoch; make it restartable")
        if plan is not None:
            self.sampler.propose(plan.position)
        self._readers.keep_only(used_shards)

    def _plan(self, lanes: int, size: int) -> StepPlan | None:
        """Plan the step's reads. Returns None if this replica has yet to get the position from a peer."""
        step, position = self.sampler.committed()
        current = self._manager.current_step()
        if current != self._manager.state_dict()["step"]:
            return None
        if step not in (None, current):
            error = UsageError(
                f"the job is at step {current}, but the stream position is that of step {step}; save "
                "loader.state_dict() with each checkpoint and restore it with loader.load_state_dict(). To "
                "start the stream from its beginning, call loader.load_state_dict({})"
            )
            self._manager.report_error(UsageError(str(error)))
            raise error
        return StepPlan(position, self._shards.count, lanes, size)

    def _read_round(
        self, plan: StepPlan, local_indices: set[int], used_shards: set[Key]
    ) -> dict[int, Update]:
        """Read this rank's lanes, and return the positions of those whose first sample it consumes."""
        epoch, _, cursors = plan.position
        reads = {lane: indices for lane, indices in plan.reads.items() if local_indices.intersection(indices)}
        # A dataset may resume a shard by reading it again up to its position.
        resumes = any(
            cursors[lane].state and not self._readers.is_open_at(epoch, cursors[lane]) for lane in reads
        )
        with slow_work("resuming a shard") if resumes else nullcontext():
            for lane in reads:
                self._readers.seek(epoch, cursors[lane])
                used_shards.add((epoch, cursors[lane].shard))
            results = {lane: self._readers.read(epoch, cursors[lane], len(reads[lane])) for lane in reads}
        updates = {}
        for lane, indices in reads.items():
            before = cursors[lane]
            found, after = results[lane]
            first_id = self._shards.index(epoch, before.shard) * SHARD_STRIDE
            for index, (offset_in_shard, sample) in zip(indices, found, strict=False):
                if index in local_indices:
                    self._samples[index] = first_id + offset_in_shard, sample
            # Several ranks may read a lane, but only one of them reports it.
            if indices[0] in local_indices:
                end = after or before
                state = end.state if end.block != before.block else b""
                is_short = len(found) < len(indices)
                updates[lane] = Update(len(found), is_short, after is None, end.block, end.offset, state)
        return updates


def _report(before: Cursor, update: Update) -> Report:
    after = Cursor(before.shard, update.block, update.offset, update.state or before.state)
    return Report(update.samples, None if update.is_finished else after)


class Update(NamedTuple):
    """What a rank reports to all others about a lane that it has read."""

    samples: int
    is_short: bool
    """Whether the shard had fewer samples than requested."""
    is_finished: bool
    block: int
    offset: int
    state: bytes
    """The new cursor: a block of samples, an offset in it, and the dataset's state if the block is new."""


def exchange(
    manager: Any, ranks_per_replica: int, lanes: int, local_updates: dict[int, Update]
) -> dict[int, Update] | None:
    """All-gather the updates, keyed by lane, across all replicas. Returns None if the step has failed.

    Each rank fills in its own lanes and leaves zeros in the others, for a ``MAX`` all-reduce. The number and
    sizes of the collectives do not depend on the read position, which a replica may not know yet.
    """
    # A row is a flag that marks it as present, and then an ``Update`` with the length of its state. The
    # states vary in size, so they follow in a second all-reduce.
    rows = [[0] * (len(Update._fields) + 1) for _ in range(lanes)]
    for lane, update in local_updates.items():
        rows[lane] = [1, *map(int, update[:-1]), len(update.state)]
    table = job_maximum(manager, ranks_per_replica, torch.tensor(rows, dtype=torch.int64).flatten())
    if table is None:
        return None
    rows = table.view(lanes, -1).tolist()
    states = b""
    if any(row[-1] for row in rows):
        padded = b"".join(
            local_updates[lane].state if lane in local_updates else bytes(row[-1])
            for lane, row in enumerate(rows)
        )
        merged = job_maximum(
            manager, ranks_per_replica, torch.frombuffer(bytearray(padded), dtype=torch.uint8)
        )
        if merged is None:
            return None
        states = merged.numpy().tobytes()
    updates = {}
    start = 0
    for lane, (is_present, count, is_short, is_finished, block, offset, length) in enumerate(rows):
        if is_present:
            state = states[start : start + length]
            updates[lane] = Update(count, bool(is_short), bool(is_finished), block, offset, state)
        start += length
    return updates
