"""Describes the state that is being trained, so that it can be copied or written."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

from procguard.adapters.torch import internals
from procguard.adapters.torch.checkpointing.capture import Capture, Capturer, Layout, ShardSpec, lay_out
from procguard.adapters.torch.checkpointing.memory import SnapshotMemory
from procguard.adapters.torch.checkpointing.mirroring import needs_mirror
from procguard.adapters.torch.checkpointing.reader import bytes_of
from procguard.adapters.torch.checkpointing.saving.final_gather import gather_if_all_arrive
from procguard.adapters.torch.checkpointing.saving.replication import Digests, Gather, Replication
from procguard.adapters.torch.checkpointing.settings import SETTINGS_KEY, ScriptSettings
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.state.model import ModelState
from procguard.adapters.torch.state.rng import generator_state
from procguard.client.healing.device import QueuedWork, finish_writes
from procguard.snapshots.directory import ReadChunk
from procguard.snapshots.format import Chunk, Job, Part
from procguard.snapshots.slots import PIECE_BYTES, Index


class SnapshotLabels(NamedTuple):
    """The metadata that is the same in all of a rank's snapshots. ``Part`` and ``Index`` describe it."""

    job: Job
    replica: str
    keep_checkpoints: int
    keep_every: int
    needs_every_rank: bool


class CapturedState(NamedTuple):
    """One rank's state after a step. The tensors have not been copied."""

    metadata: Index
    capture: Capture
    end: int
    """The offset in a snapshot buffer at which the tensors end."""
    digests: Digests
    cost_s: float
    """How long it took to find and compare the tensors."""


class LiveState:
    """Finds the tensors that this rank must save. The constructor is a collective call.

    Args:
        read_extra: returns the state other than the model, optimizer and RNG state.
        may_diverge: whether the script averages its own gradients, so that replicated tensors can differ.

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
    ) -> None:
        self._model, self._read_extra, self._settings = model, read_extra, settings
        self._ranks, self._memory, self._labels = ranks, memory, labels
        self.is_on_every_node = False
        self._is_symmetric = all(ranks.gather(model.is_distributed_over(ranks.size)))
        """False for pipeline stages and engines' own shards. Resuming then needs the same world size."""
        is_compared = may_diverge and any(ranks.gather(len(model.replicated_ranks) > 1))
        self._replication = Replication(model) if is_compared else None
        self._store = internals.default_store() if is_compared else None
        self._capturer = self._new_capturer()
        self._layout: tuple[list[ShardSpec], Layout] | None = None

    def capture(self, step: int, serial: int) -> CapturedState:
        """Collective. ``serial`` makes the snapshot's name unique, because a job can reach a step twice."""
        return self._capture(step, serial, self._ranks.gather)

    def capture_final(self, step: int, serial: int, *, waits_for_ranks: bool) -> CapturedState:
        """Like ``capture``, but if the ranks cannot compare their tensors, the last comparison applies."""
        if self._store is None or not waits_for_ranks:
            return self._capture(step, serial, lambda _: None)
        ranks, name = self._ranks, f"procguard/final/{self._memory.session}-{serial}"
        return self._capture(
            step, serial, partial(gather_if_all_arrive, self._store, ranks.rank, ranks.size, name)
        )

    def compare_replicated_tensors(self, step: int, serial: int) -> None:
        """Renew the comparison that ``capture_final`` may have to rely on. Collective."""
        if self._replication is not None:
            self.capture(step, serial)

    def _new_capturer(self) -> Capturer:
        return Capturer(self._model, self._ranks.rank, (self._replication or self._model).holders_of)

    @internals.without_garbage_collection()
    def _capture(self, step: int, serial: int, gather: Gather) -> CapturedState:
        ranks, memory, labels, began = self._ranks, self._memory, self._labels, time.perf_counter()
        state = self._model.read() | self._read_extra() | {"rng": generator_state()}
        state[SETTINGS_KEY] = self._settings.encode()
        capture = self._capturer.capture(state)
        cost_s = time.perf_counter() - began
        # Digests have to wait for the kernels that the step has queued. That time is spent on training.
        finish_writes(list(capture.data.values()))
        began, digests, unverified = time.perf_counter(), Digests(capture), None
        if self._replication is not None:
            has_changed, unverified = self._replication.compare(capture, digests, gather)
            if has_changed:
                self._capturer = self._new_capturer()
                capture = self._capturer.capture(state)
        if self._layout is None or self._layout[0] != capture.shards:
            self._layout = capture.shards, lay_out(capture.shards, ranks.rank, memory.nodes)
            is_unique = labels.needs_every_rank or not self._is_symmetric
            self.is_on_every_node = not (is_unique or needs_mirror(capture, memory.nodes))
        chunks, end, sources = self._layout[1]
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
            keep_every=labels.keep_every,
            sources=sources,
            unverified=unverified,
        )
        index = Index(
            part,
            memory.neighbors,
            labels.job,
            labels.keep_checkpoints,
            needs_every_rank=labels.needs_every_rank,
        )
        return CapturedState(index, capture, end, digests, cost_s + time.perf_counter() - began)


def read_without_snapshot(state: CapturedState) -> tuple[Part, ReadChunk]:
    """Return what a checkpoint needs to read the live tensors. Training must wait until it is written."""
    queued = QueuedWork()

    def read(chunk: Chunk) -> Iterator[memoryview]:
        with queued.wait_and_use_side_stream():
            tensor = state.capture.data[chunk.key].detach().cpu()
            view = bytes_of(tensor.resolve_conj().resolve_neg().contiguous())
        yield from (view[start : start + PIECE_BYTES] for start in range(0, len(view), PIECE_BYTES))

    return state.metadata.part, read
