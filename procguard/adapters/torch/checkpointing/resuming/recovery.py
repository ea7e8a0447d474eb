"""Makes the snapshots that are left in memory available to all ranks.

This is needed when some rank does not find its snapshot on its own node, because nodes were lost or ranks
were reassigned. The parts of a missing node come from its mirror, or from that node itself as it leaves.
If a new node has replaced each lost one, it receives the mirror. Otherwise, the nodes write a checkpoint.
A node that has the whole model can also write one alone, but the other ranks' own state is then lost. They
are *reseeded*: they get a new RNG state, so the resume is not exact.

A *part* is one rank's share of a snapshot, and a *mirror* is the copy of a node's parts on another node. A
departing node announces with a *marker* file that it is *staging* (writing) its parts. A snapshot is
*suspect* if restarts from it have repeatedly failed.

To *publish* is to turn the staged parts into a complete checkpoint. A *session* is the ID of the attempt that
took a snapshot. ``gather(None)`` serves as a barrier.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import NamedTuple

from procguard.adapters.torch.checkpointing.memory import SnapshotMemory
from procguard.adapters.torch.checkpointing.resuming.mirror_transfer import transfer_mirrors
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.snapshots import handover
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.handover import Marker
from procguard.snapshots.slots import NodeSnapshot, session_of

_log = logging.getLogger(__name__)


class _Holding(NamedTuple):
    """What one node has of one snapshot."""

    name: str
    step: int
    size: int
    """The number of ranks in the job that took the snapshot."""
    is_suspect: bool
    own: list[int]
    """The ranks whose parts this node has taken itself. ``mirrored`` has those of another node."""
    mirrored: list[int]
    is_whole: bool
    """Whether the node's own parts hold the whole model and optimizer state."""
    writer: int
    """The first rank of the node, which sends or writes these parts."""


class SnapshotRecovery:
    """Completes a snapshot from the parts that the nodes still have. ``run`` is a collective call.

    The first rank of each node passes its ``snapshots`` and ``mirrors``. Other ranks pass empty lists.

    Attributes:
        restored: after ``run``, the name of the snapshot that all ranks now have in memory, if any.
    """

    def __init__(
        self,
        directory: CheckpointDirectory,
        ranks: RankGroup,
        snapshots: list[NodeSnapshot],
        mirrors: list[NodeSnapshot],
    ) -> None:
        self._directory = directory
        self._ranks = ranks
        self._own = {snapshot.name: snapshot for snapshot in snapshots}
        self._mirrors = {mirror.name: mirror for mirror in mirrors}
        self.restored: str | None = None

    def run(self, memory: SnapshotMemory | None, *, awaits_any_node: bool) -> int:
        """Restore or publish the newest snapshot that can be completed.

        Args:
            memory: receives the missing parts. If None, the snapshot is written to disk instead. ``resume``
                passes None after loading from memory has failed, as it can if the sharding has changed.
            awaits_any_node: if no node has a snapshot, wait for any departed node that is writing its own.
                False with several replicas, where a peer can provide the state.

        Returns:
            For the report of lost steps, the step of a departed node that was awaited, or else 0. Success
            shows in ``restored``, or as a new checkpoint.
        """
        gathered = self._ranks.gather([self._describe(snapshot) for snapshot in self._own.values()])
        by_name: dict[str, list[_Holding]] = {}
        for holding in (_Holding(*fields) for node in gathered for fields in node):
            by_name.setdefault(holding.name, []).append(holding)
        if not by_name and awaits_any_node:
            return self._on_rank_0(self._await_any_node)
        ordered = sorted(by_name.values(), key=lambda holdings: (_is_suspect(holdings), -holdings[0].step))
        for place, holdings in enumerate(ordered):
            if memory is not None and self._restore(holdings, memory):
                self.restored = holdings[0].name
                break
            # Prefer an older snapshot with all parts to a newer one for which the lost ranks need new seeds.
            can_be_exact = any(not (_missing(other) or _is_suspect(other)) for other in ordered[place + 1 :])
            if self._publish(holdings, may_reseed=not can_be_exact):
                break
        return 0

    def _describe(self, snapshot: NodeSnapshot) -> _Holding:
        mirror = self._mirrors.get(snapshot.name)
        return _Holding(
            snapshot.name,
            snapshot.step,
            snapshot.metadata.part.ranks,
            snapshot.is_suspect,
            list(snapshot.by_rank),
            list(mirror.by_rank) if mirror else [],
            snapshot.is_whole,
            self._ranks.rank,
        )

    def _restore(self, holdings: list[_Holding], memory: SnapshotMemory) -> bool:
        """Send the mirrors to the new nodes. Return whether all ranks now have the snapshot in memory."""
        name = holdings[0].name
        step = holdings[0].step
        size = holdings[0].size
        nodes = memory.nodes
        # Both map a part to the rank that can send it. ``holders`` adds the mirrored parts.
        survivors = {rank: holding.writer for holding in holdings for rank in holding.own}
        holders = {rank: holding.writer for holding in holdings for rank in holding.mirrored} | survivors
        # ``nodes`` has one entry per rank, so this requires every part, and an unchanged number of ranks.
        if not size == len(holders) == len(nodes) or _is_suspect(holdings):
            return False
        if not _are_ranks_in_place(holdings, survivors, nodes):
            return False
        has_newer_checkpoint = self._on_rank_0(partial(self._directory.has_step_or_later, step + 1))
        if has_newer_checkpoint:
            return False
        found = filter(None, (self._mirrors.get(name), self._own.get(name)))
        held = {rank: slot for snapshot in found for rank, slot in snapshot.by_rank.items()}
        return transfer_mirrors(self._ranks, memory, holders.keys() - survivors.keys(), holders, held)

    def _publish(self, holdings: list[_Holding], *, may_reseed: bool) -> bool:
        """Write the snapshot as a checkpoint. Return whether its step, or a later one, is now on disk.

        With ``may_reseed``, a node that has the whole model may write it without the missing ranks' parts.
        """
        directory = self._directory
        name = holdings[0].name
        step = holdings[0].step
        is_published = partial(self._on_rank_0, lambda: directory.has_step_or_later(step))
        if is_published():
            return True
        missing = _missing(holdings)
        own = self._own.get(name)
        solo_writer = next((holding.writer for holding in holdings if holding.is_whole and may_reseed), None)
        may_wait = solo_writer is None  # for a departing node that is still staging its parts
        will_have_all_parts = not missing or self._on_rank_0(
            partial(self._will_arrive, name, step, missing, may_wait=may_wait)
        )
        if will_have_all_parts:
            if own is not None:
                self._stage_parts(own, holdings)
        elif solo_writer is not None:
            if own is not None and solo_writer == self._ranks.rank:
                self._attempt(partial(own.write_alone, directory))
        else:
            return False
        self._ranks.gather(None)
        if missing and may_wait:
            self._on_rank_0(partial(self._await_ranks, name, step, missing))
        # Concurrent writers may each have missed the other's last part.
        if own is not None and holdings[0].writer == self._ranks.rank:
            self._attempt(partial(directory.publish, own.metadata.part, own.metadata.keep))
        self._ranks.gather(None)
        return bool(is_published())

    def _stage_parts(self, own: NodeSnapshot, holdings: list[_Holding]) -> None:
        """Write this node's parts, and also its mirror if the mirrored node is gone."""
        lost_ranks = set(range(holdings[0].size)).difference(*(holding.own for holding in holdings))
        mirror = self._mirrors.get(own.name)
        self._attempt(partial(own.write, self._directory))
        if mirror is not None and lost_ranks.issuperset(mirror.by_rank):
            self._attempt(partial(own.write_mirror, mirror, self._directory))

    def _will_arrive(self, name: str, step: int, missing: set[int], *, may_wait: bool) -> bool:
        """Return whether the ``missing`` parts are staged or, with ``may_wait``, announced."""
        # Read the markers first, because a node removes its marker after it has staged its parts.
        markers = handover.markers(self._directory).values() if may_wait else ()
        announced = {
            rank for marker in markers if marker.session == session_of(name) for rank in marker.ranks
        }
        return missing <= announced | self._directory.staged_ranks(step, name)

    def _await_ranks(self, name: str, step: int, missing: set[int]) -> int:
        def is_done() -> bool:
            staged = self._directory.staged_ranks(step, name)
            return missing <= staged or self._directory.has_step_or_later(step)

        def is_needed(marker: Marker) -> bool:
            return marker.session == session_of(name) and not missing.isdisjoint(marker.ranks)

        if not is_done():
            self._await(missing, is_needed, is_done)
        return 0

    def _await_any_node(self) -> int:
        markers = handover.markers(self._directory).values()
        step = max((marker.step for marker in markers), default=0)
        if step and not self._directory.has_step_or_later(step):
            ranks = {rank for marker in markers for rank in marker.ranks}
            self._await(ranks, lambda _: True, partial(self._directory.has_step_or_later, step))
        return step

    def _await(
        self, ranks: Collection[int], is_needed: Callable[[Marker], bool], is_done: Callable[[], bool]
    ) -> None:
        _log.warning("Waiting for the node that left to write the snapshot of ranks %s", sorted(ranks))
        if not handover.await_handovers(self._directory, is_needed, is_done):
            _log.warning("The node that left has written nothing for %g s", handover.STALL_S)

    def _on_rank_0(self, function: Callable[[], int]) -> int:
        """Return rank 0's result on all ranks, because their views of a network file system can differ."""
        return int(self._ranks.gather(self._attempt(function) if self._ranks.rank == 0 else 0)[0])

    def _attempt(self, function: Callable[[], int]) -> int:
        try:
            return function()
        except OSError as error:
            _log.warning("Could not write a snapshot to %s: %s", self._directory.path, error)
            return 0


def _are_ranks_in_place(holdings: list[_Holding], survivors: dict[int, int], nodes: Sequence[str]) -> bool:
    """Return whether each surviving rank is on its old node, and each lost rank on a node without parts."""
    writer_on = {nodes[holding.writer]: holding.writer for holding in holdings}
    return all(
        survivors[rank] == writer_on.get(node) if rank in survivors else node not in writer_on
        for rank, node in enumerate(nodes)
    )


def _is_suspect(holdings: list[_Holding]) -> bool:
    return any(holding.is_suspect for holding in holdings)


def _missing(holdings: list[_Holding]) -> set[int]:
    """Return the ranks whose parts no node has, not even in a mirror."""
    return set(range(holdings[0].size)).difference(
        *([*holding.own, *holding.mirrored] for holding in holdings)
    )
