"""Describes the state that is being trained, so that it can be copied or written.

A *capture* reads the state dicts, and splits them into structure and tensors. The ranks then exchange their
errors, and digests of the tensors that should be replicated, since equal tensors are stored only once.
Finally, each rank lays out its share of the tensors, and builds the snapshot's metadata.

A frozen parameter keeps its *content ID* while it is unchanged, so that it is hashed and copied only once.

A *shard* is this rank's piece of a tensor, and a *chunk* is a shard that the ``Planner`` has chosen this rank
to store. ``Replication`` compares the digests, and is None if the tensors cannot diverge. A ``gather``
function returns every rank's value, or None if the ranks could not communicate.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

from procguard.adapters.torch import internals
from procguard.adapters.torch.checkpointing.capture import Capture, Capturer, ShardSpec
from procguard.adapters.torch.checkpointing.frozen import FrozenParameters
from procguard.adapters.torch.checkpointing.memory import SnapshotMemory
from procguard.adapters.torch.checkpointing.mirroring import needs_mirror
from procguard.adapters.torch.checkpointing.reader import bytes_of
from procguard.adapters.torch.checkpointing.saving.final_gather import gather_if_all_arrive
from procguard.adapters.torch.checkpointing.saving.layout import Planner
from procguard.adapters.torch.checkpointing.saving.replication import (
    Digests,
    Gather,
    Replication,
    gather_unless_equal,
)
from procguard.adapters.torch.checkpointing.saving.side_streams import SideStreams
from procguard.adapters.torch.checkpointing.settings import SETTINGS_KEY, ScriptSettings
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.state.model import ModelState
from procguard.adapters.torch.state.rng import generator_state
from procguard.client.healing.device import QueuedWork, finish_writes
from procguard.containment.causes import is_from_signal_handler, is_internal
from procguard.containment.parts import SNAPSHOTS
from procguard.errors import ProcGuardError
from procguard.snapshots.directory import ReadChunk
from procguard.snapshots.format import Chunk, Job, Part
from procguard.snapshots.slots import PIECE_BYTES, Index
from procguard.system.text import abridge

ERROR_CHARS_MAX = 500


class SnapshotLabels(NamedTuple):
    """The metadata that is the same in all of a rank's snapshots. ``Part`` and ``Index`` describe it."""

    job: Job
    replica: str
    keep_checkpoints: int
    keep_every: int | timedelta
    needs_every_rank: bool


class CapturedState(NamedTuple):
    """One rank's state after a step. The tensors have not been copied."""

    metadata: Index
    capture: Capture
    end: int
    """The offset in a snapshot buffer at which the tensors end."""
    digests: Digests
    """Hashes single tensors on demand, so that ``Copier`` can verify its background copies."""
    cost_s: float
    """How long it took to find and compare the tensors, without ``waited_s``."""
    waited_s: float
    """The wait for the other ranks. Without a snapshot, the next collective may have waited as long."""
    obstacle: str
    """Why a restarted script could not load some rank's state, or empty."""


class CaptureFailed(Exception):
    """Some rank could not read its state. The text begins with that rank. ``error`` is this rank's own."""

    def __init__(self, text: str, error: Exception | None) -> None:
        super().__init__(text)
        self.error = error


class CaptureBroken(Exception):
    """An internal error has prevented a capture. With ``is_shared``, all ranks raise this."""

    def __init__(self, *, is_shared: bool) -> None:
        super().__init__()
        self.is_shared = is_shared


class _Reading(NamedTuple):
    """One rank's state, before it is compared with that of the others."""

    state: dict[str, Any]
    capture: Capture
    content_ids: dict[str, str]
    outcome: _Outcome
    cost_s: float


class _Outcome(NamedTuple):
    """What a rank tells the others about its capture."""

    digests: dict[str, str]
    obstacle: str = ""
    error: str = ""
    is_broken: bool = False


class LiveState:
    """Finds the tensors that this rank must save. The constructor is a collective call.

    Args:
        read_extra: returns the state other than the model, optimizer and RNG state.
        may_diverge: whether the script averages its own gradients, so that replicated tensors can differ.
        shares_errors: whether any rank's error makes a capture raise ``CaptureFailed`` on all ranks.

    Attributes:
        is_on_every_node: whether the job can resume from any one node, if it reseeds the other ranks.
    """

    def __init__(
        self,
        model: ModelState,
        read_extra: Callable[[], dict[str, Any]],
        settings: ScriptSettings,
        ranks: RankGroup,
        memory: SnapshotMemory,
        labels: SnapshotLabels,
        *,
        may_diverge: bool,
        shares_errors: bool,
    ) -> None:
        self._model = model
        self._read_extra = read_extra
        self._settings = settings
        self._ranks = ranks
        self._memory = memory
        self._labels = labels
        self.is_on_every_node = False
        self._is_symmetric = all(ranks.gather(model.is_distributed_over(ranks.size)))
        """False for pipeline stages and engines' own shards. Resuming then needs the same world size."""
        is_compared = may_diverge and any(ranks.gather(len(model.replicated_ranks) > 1))
        self._replication = Replication(model) if is_compared else None
        self._shares_errors = shares_errors
        self._store = internals.default_store() if is_compared or (shares_errors and ranks.size > 1) else None
        self._capturer = self._new_capturer()
        """Caches which ranks hold each tensor, so it is replaced when a comparison changes that."""
        self._is_capturer_stale = False
        """Whether an internal error may have left its caches half updated."""
        self._planner = Planner(ranks.rank, memory.nodes)
        self._frozen = FrozenParameters()
        self._side_streams = SideStreams()
        self._examined_shards: list[ShardSpec] | None = None

    def capture(self, step: int, serial: int) -> CapturedState:
        """Describe this rank's state after ``step``.

        Collective. ``serial`` makes the snapshot's name unique, because a job can reach a step twice.
        """
        gather = _gather_unless_empty if self._replication is None else gather_unless_equal
        return self._capture(step, serial, partial(gather, self._ranks))

    def capture_final(self, step: int, serial: int, *, waits_for_ranks: bool) -> CapturedState:
        """Like ``capture``, but if the ranks cannot compare their tensors, the last comparison applies."""
        if self._store is None or not waits_for_ranks:
            return self._capture(step, serial, lambda _: None)
        ranks = self._ranks
        # A collective would hang if a rank has already exited, so the ranks meet in the store instead.
        name = f"procguard/final/{self._memory.session}-{serial}"
        return self._capture(
            step, serial, partial(gather_if_all_arrive, self._store, ranks.rank, ranks.size, name)
        )

    def compare_replicated_tensors(self, step: int, serial: int) -> None:
        """Renew the comparison that ``capture_final`` may have to rely on. Collective."""
        if self._replication is not None:
            with suppress(CaptureFailed, CaptureBroken):  # the next snapshot reports it
                self.capture(step, serial)

    @SNAPSHOTS.function()
    def close(self) -> None:
        self._frozen.close()

    def _content_ids(self, capture: Capture, shards: Iterable[ShardSpec | Chunk]) -> dict[str, str]:
        keys = (shard.key for shard in shards if shard.is_frozen and shard.key not in capture.aliases)
        return self._frozen.content_ids({key: capture.data[key] for key in keys})

    def _new_capturer(self) -> Capturer:
        return Capturer(self._model, self._ranks.rank, (self._replication or self._model).holders_of)

    def _exchange(
        self, own: _Outcome, gather: Gather, error: Exception | None = None
    ) -> list[_Outcome] | None:
        """Return every rank's outcome if the ranks can and must communicate. Raises if one has failed."""
        found = gather(own) if self._shares_errors or self._replication is not None else None
        outcomes = None if found is None else [_Outcome(*fields) for fields in found]
        for rank, outcome in enumerate(outcomes) if outcomes else [(self._ranks.rank, own)]:
            if outcome.error:
                raise CaptureFailed(f"rank {rank}: {outcome.error}", error)
        if any(outcome.is_broken for outcome in outcomes or [own]):
            raise CaptureBroken(is_shared=outcomes is not None)
        return outcomes

    @internals.without_garbage_collection()
    def _capture(self, step: int, serial: int, gather: Gather) -> CapturedState:
        reading = SNAPSHOTS.call(self._read)
        if isinstance(reading, Exception):
            if self._shares_errors:
                # The other ranks wait in this exchange, which raises ``CaptureFailed`` on all of them.
                self._exchange(_Outcome({}, error=error_text(reading)), gather, reading)
            raise reading
        if reading is None:
            self._is_capturer_stale = True
        arrived = time.perf_counter()
        outcomes = self._exchange(reading.outcome if reading else _Outcome({}, is_broken=True), gather)
        assert reading is not None
        with SNAPSHOTS:
            return self._describe(reading, outcomes, step, serial, waited_s=time.perf_counter() - arrived)
        self._is_capturer_stale = True
        raise CaptureBroken(is_shared=False)

    def _read(self) -> _Reading | Exception:
        """Return this rank's state, or the error with which the script's objects have rejected that.

        ``cost_s`` leaves out the waits that training would have had anyway.
        """
        if self._is_capturer_stale:
            self._capturer = self._new_capturer()
            self._is_capturer_stale = False
        parameters = self._model.parameters.values() or self._model.model.parameters()  # cached by a read
        # The script may still be writing to the state on another CUDA stream.
        cost_s = self._side_streams.wait(parameters)
        began = time.perf_counter()
        try:
            state = self._model.read() | self._read_extra() | {"rng": generator_state(self._model.rnns)}
            state[SETTINGS_KEY] = self._settings.encode()
            capture = self._capturer.capture(state)
        except Exception as error:  # the script's ``state_dict`` methods can raise anything
            if is_internal(error) or is_from_signal_handler(error):
                raise
            return error
        cost_s += time.perf_counter() - began
        # Digests have to wait for the kernels that the step has queued. That time is spent on training.
        finish_writes(list(capture.data.values()))
        began = time.perf_counter()
        own, content_ids = self._own_outcome(capture)
        return _Reading(state, capture, content_ids, own, cost_s + time.perf_counter() - began)

    def _describe(
        self, reading: _Reading, outcomes: list[_Outcome] | None, step: int, serial: int, *, waited_s: float
    ) -> CapturedState:
        """Compare this rank's state with the other ranks', and lay out its share."""
        state, capture, content_ids, own, cost_s = reading
        began = time.perf_counter()
        digests = Digests(capture)
        unverified = None  # a digest that the next resume compares, if the ranks cannot do so now
        if self._replication is not None:
            found = None if outcomes is None else [outcome.digests for outcome in outcomes]
            have_holders_changed, unverified = self._replication.compare(capture, content_ids, found)
            if have_holders_changed:
                self._capturer = self._new_capturer()
                capture = self._capturer.capture(state)
        index, end = self._index_of(capture, step, serial, unverified, content_ids)
        self._update_is_on_every_node(capture)
        obstacle = next((outcome.obstacle for outcome in outcomes or [own] if outcome.obstacle), "")
        cost_s += time.perf_counter() - began
        return CapturedState(index, capture, end, digests, cost_s, waited_s, obstacle)

    def _own_outcome(self, capture: Capture) -> tuple[_Outcome, dict[str, str]]:
        """Return this rank's message to the others, and the content IDs that its digests needed."""
        content_ids: dict[str, str] = {}
        digests: dict[str, str] = {}
        if self._replication is not None:
            content_ids = self._content_ids(capture, capture.shards)
            digests = self._replication.digests_by_group(capture, content_ids)
        obstacle = self._model.describe_restructuring() if self._shares_errors else ""
        return _Outcome(digests, obstacle), content_ids

    def _update_is_on_every_node(self, capture: Capture) -> None:
        # The planner keeps this list until the model's or the optimizer's tensors change their form.
        if self._planner.fixed is self._examined_shards:
            return
        self._examined_shards = self._planner.fixed
        has_irreplaceable_ranks = self._labels.needs_every_rank or not self._is_symmetric
        # ``needs_mirror`` is true if some node lacks a part of the weights, as with FSDP across nodes.
        self.is_on_every_node = not (has_irreplaceable_ranks or needs_mirror(capture, self._memory.nodes))

    def _index_of(
        self,
        capture: Capture,
        step: int,
        serial: int,
        unverified: tuple[int, str] | None,
        content_ids: dict[str, str],
    ) -> tuple[Index, int]:
        """Return the snapshot's metadata, and the offset at which its tensors end."""
        ranks = self._ranks
        memory = self._memory
        labels = self._labels
        chunks, end, sources = self._planner.lay_out(capture.shards)
        if self._replication is None:
            # No comparison has needed the IDs of all frozen parameters, so only this rank's chunks get them.
            content_ids = self._content_ids(capture, chunks)
        part = Part(
            f"{memory.session}-{serial}",
            step,
            ranks.rank,
            ranks.size,
            labels.replica,
            self._is_symmetric,
            capture.structure,
            chunks,
            job=labels.job,
            keep_every=labels.keep_every if isinstance(labels.keep_every, int) else 0,
            keep_every_s=0.0 if isinstance(labels.keep_every, int) else labels.keep_every.total_seconds(),
            sources=sources,
            unverified=unverified,
            devices=capture.devices,
            content_ids={chunk.key: content_ids[chunk.key] for chunk in chunks if chunk.key in content_ids},
        )
        index = Index(
            part,
            memory.neighbors,
            labels.job,
            labels.keep_checkpoints,
            needs_every_rank=labels.needs_every_rank,
        )
        return index, end


def _gather_unless_empty(ranks: RankGroup, value: _Outcome) -> list[Any]:
    """Gather the ranks' outcomes only if one of them has a problem.

    Without digests to compare, one flag is enough, and takes far fewer messages.
    """
    (has_problem,) = ranks.begin_any([any(value)])()
    return ranks.gather(value) if has_problem else [value] * ranks.size


def error_text(error: Exception) -> str:
    text = str(error) if isinstance(error, ProcGuardError) else f"{type(error).__name__}: {error}"
    return abridge(text, ERROR_CHARS_MAX)


def read_without_snapshot(state: CapturedState) -> tuple[Part, ReadChunk]:
    """Return what a checkpoint needs to read the live tensors. Training must wait until it is written."""
    queued = QueuedWork()

    def read(chunk: Chunk) -> Iterator[memoryview]:
        with queued.wait_and_use_side_stream():
            tensor = state.capture.data[chunk.key].detach().cpu()
            view = bytes_of(tensor.resolve_conj().resolve_neg().contiguous())
        yield from (view[start : start + PIECE_BYTES] for start in range(0, len(view), PIECE_BYTES))

    return state.metadata.part, read
