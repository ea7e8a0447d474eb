"""Describes the state that is being trained, so that it can be copied or written."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from procguard.adapters.torch.checkpointing.buffers import Versions
from procguard.adapters.torch.checkpointing.capture import Capture, Capturer, Layout, ShardSpec, lay_out
from procguard.adapters.torch.checkpointing.generators import generator_state
from procguard.adapters.torch.checkpointing.memory import SnapshotMemory
from procguard.adapters.torch.checkpointing.mirroring import needs_mirror
from procguard.adapters.torch.checkpointing.model_state import ModelState
from procguard.adapters.torch.checkpointing.reader import bytes_of
from procguard.adapters.torch.checkpointing.settings import SETTINGS_KEY, ScriptSettings
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.client.healing.device import QueuedWork
from procguard.errors import CheckpointError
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

    index: Index
    capture: Capture
    end: int
    """The offset in a snapshot buffer at which the tensors end."""


class LiveState:
    """Finds the tensors that this rank must save. The constructor is a collective call.

    Args:
        read_extra: returns the state other than the model, optimizer and RNG state.
        may_diverge: whether the script averages its own gradients, so that replicated tensors can differ.

    Attributes:
        needs_mirror: whether a lost node would take the only copy of some of this rank's state with it.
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
        self.needs_mirror = labels.needs_every_rank
        self._is_symmetric = all(ranks.gather(model.is_distributed_over(ranks.size)))
        """False for pipeline stages and engines' own shards. Resuming then needs the same world size."""
        self._capturer = Capturer(model, ranks.rank)
        self._may_diverge = may_diverge and any(ranks.gather(len(model.replicated_ranks) > 1))
        self._layout: tuple[list[ShardSpec], Layout] | None = None

    def compare_replicated_tensors(self) -> None:
        """Stop treating tensors as replicated if they now differ between ranks. Collective."""
        if self._may_diverge and self._model.compare_values(self._ranks):
            self._capturer = Capturer(self._model, self._ranks.rank)

    def capture(self, step: int, serial: int) -> CapturedState:
        """``serial`` makes the snapshot's name unique, because a job can reach the same step twice."""
        ranks, memory, labels = self._ranks, self._memory, self._labels
        state = self._model.read() | self._read_extra() | {"rng": generator_state()}
        state[SETTINGS_KEY] = self._settings.encode()
        capture = self._capturer.capture(state)
        if self._layout is None or self._layout[0] != capture.shards:
            self._layout = capture.shards, lay_out(capture.shards, ranks.rank, memory.nodes)
            is_unique = labels.needs_every_rank or not self._is_symmetric
            self.needs_mirror = is_unique or needs_mirror(capture, memory.nodes)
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
        )
        index = Index(
            part,
            memory.neighbors,
            labels.job,
            labels.keep_checkpoints,
            needs_every_rank=labels.needs_every_rank,
        )
        return CapturedState(index, capture, end)


class StableTensors:
    """Tracks which tensors change only in ``optimizer.step``, so that they can be read in the background."""

    def __init__(self) -> None:
        self._volatile: set[str] = set()
        """The keys of the tensors that have changed at another time, for example in the forward pass."""
        self._watched = Versions((), {})

    def keys(self, capture: Capture) -> frozenset[str]:
        """Return the keys of the tensors that can be read until the next update."""
        return capture.trained - self._volatile if self._volatile else capture.trained

    def watch(self, keys: Iterable[str], capture: Capture) -> Versions:
        """Start detecting changes of the tensors that will be read in the background."""
        self._watched = Versions(keys, capture.tensors)
        return self._watched

    def stop_watching(self) -> None:
        """Call before an update. The watched tensors that have already changed are no longer stable."""
        self._volatile.update(self._watched.changed())
        self._watched = Versions((), {})


def read_without_snapshot(state: CapturedState, stable_tensors: StableTensors) -> tuple[Part, ReadChunk]:
    """Return what a checkpoint needs to read the live tensors. Only the unstable ones are copied."""
    part, capture = state.index.part, state.capture
    tensors = {chunk.key: capture.data[chunk.key].detach() for chunk in part.chunks}
    stable = stable_tensors.keys(capture)
    versions = stable_tensors.watch(tensors.keys() & stable, capture)
    tensors |= {key: each.clone() for key, each in tensors.items() if key not in stable}
    queued = QueuedWork()

    def read(chunk: Chunk) -> Iterator[memoryview]:
        with queued.wait_and_use_side_stream():
            view = bytes_of(tensors[chunk.key].cpu().resolve_conj().resolve_neg().contiguous())
        yield from (view[start : start + PIECE_BYTES] for start in range(0, len(view), PIECE_BYTES))
        if versions.has_changed(chunk.key):
            raise CheckpointError(f"{chunk.key!r} changed while it was written")

    return part, read
