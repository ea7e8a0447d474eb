"""One rank's part in mirroring: copying its snapshots into the memory of another node.

Each node has one *target* node, whose copy (the *mirror*) lets the job resume after the node is lost. The
launcher's snapshot server sends the bytes. A rank only requests the copy once its snapshot is *sealed*
(complete), and reports the outcome in its *vote*, the all-reduce of flags after each step. A mirror counts
once all ranks have reported success.

``BufferPool`` calls ``find_mirrored`` and ``pair`` once after each start. Then each step calls ``vote`` and,
with the ranks' combined result, ``observe``. ``Pace`` spaces the copies out, so that they do not slow
training.
"""

from __future__ import annotations

import logging
import os
import socket
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import NamedTuple

import msgspec

from procguard.adapters.torch.checkpointing.capture import Capture
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.client.healing.transport import healing_address
from procguard.containment import parts
from procguard.env import MIRRORS, TrainerSettings
from procguard.errors import ConfigError
from procguard.snapshots.memory import below_peak_bytes
from procguard.snapshots.mirrors.link import CopyOutcome, MirrorLink
from procguard.snapshots.mirrors.schedule import Pace, targets
from procguard.snapshots.mirrors.transfer import Peer
from procguard.snapshots.schedule import Vote
from procguard.snapshots.slots import NodeSnapshot, Slot
from procguard.system.decoding import resolved
from procguard.system.network.addresses import reachable_address

CONSEQUENCE = (
    "so a lost node takes the job back to its last checkpoint, or its ranks are reseeded if the job can "
    "resume from another node's snapshot"
)
FAILURES_MAX = 2
"""A single failed copy may be the first sign of a lost node, whose mirror is about to be needed."""

_log = logging.getLogger(__name__)


class Mirrored(NamedTuple):
    snapshot: str
    step: int
    at: float
    """The Unix time at which the snapshot was taken."""


class _NodeAddress(NamedTuple):
    hostname: str
    peer: Peer
    """Where the node's snapshot server listens, and the node's ranks."""


def needs_mirror(capture: Capture, nodes: Sequence[str]) -> bool:
    """Return whether some node has no copy of this rank's parameters or optimizer state.

    Scalars do not count, because each rank has its own step counter for a sharded parameter.
    """
    groups = {shard.holders for shard in capture.shards if shard.sizes and shard.key in capture.trained}
    return any({nodes[rank] for rank in holders} != set(nodes) for holders in groups)


class Mirroring:
    """Requests this rank's copies, and turns their outcomes into votes. ``nodes`` names each rank's node."""

    def __init__(self, link: MirrorLink, ranks: RankGroup, nodes: Sequence[str]) -> None:
        self._link = link
        self._ranks = ranks
        self._nodes = nodes
        self._local_ranks = [rank for rank, node in enumerate(nodes) if node == nodes[ranks.rank]]
        self.newest: Mirrored | None = None
        """The newest snapshot that all ranks have mirrored."""
        self._held: list[list[str]] = []
        """The names of the mirrors that each rank found on its node after the restart."""
        self._sending: Mirrored | None = None
        self._outcome: CopyOutcome | None = None
        self._pace = Pace()
        self._voted_at = 0.0
        self._failures = 0
        self._target = self._problem = ""

    @property
    def keeps_failing(self) -> bool:
        """Whether ``BufferPool`` may abandon the last mirror, which a resume prefers however old it is."""
        return self._failures >= FAILURES_MAX

    def find_mirrored(
        self, own: list[NodeSnapshot], mirrors: list[NodeSnapshot] | None
    ) -> NodeSnapshot | None:
        """Return the snapshot that all nodes have and that most of them hold a mirror of, if any. Collective.

        Only the first rank of a node passes the ``mirrors`` that the node holds.
        """
        common = set.intersection(*map(set, self._ranks.gather([snapshot.name for snapshot in own])))
        self._held = self._ranks.gather([mirror.name for mirror in mirrors or ()])
        counts = Counter(name for names in self._held for name in names if name in common)
        return max(
            (snapshot for snapshot in own if counts[snapshot.name]),
            key=lambda snapshot: counts[snapshot.name],
            default=None,
        )

    def pair(self, session: str, kept: NodeSnapshot | None, *, is_wanted: bool) -> bool:
        """Assign each node its target. Collective. Returns whether snapshots can be mirrored.

        ``kept`` is the result of ``find_mirrored``. Its missing mirrors are sent immediately.
        """
        ranks = self._ranks
        has_other_nodes = len(self._local_ranks) < ranks.size
        is_enabled = is_wanted and has_other_nodes and MIRRORS.read(os.environ) is not False
        addresses = self._exchange_addresses(offers_own=is_enabled)
        if len(addresses) < len(set(self._nodes)):  # some node has mirrors disabled, or cannot listen
            self.drop()
            return False
        target = self._connect(session, kept, addresses)
        is_paired = all(ranks.gather(target is not None))
        self.newest = Mirrored(kept.name, kept.step, time.time()) if kept else None
        if is_paired and target and kept and kept.name not in self._held[target.ranks[0]]:
            self.send(kept.by_rank[ranks.rank].slot, kept.name)
        return is_paired

    @parts.MIRRORS.function()
    def _connect(self, session: str, kept: NodeSnapshot | None, addresses: list[_NodeAddress]) -> Peer | None:
        """Prepare this rank's copies. Return their target, or None if that fails."""
        rank = self._ranks.rank
        peers = [address.peer for address in addresses]
        this_node = next(index for index, peer in enumerate(peers) if rank in peer.ranks)
        target_of = targets([address.hostname for address in addresses])
        target_name, target = addresses[target_of[this_node]]
        self._target = f"{target_name} ({target.host}, port {target.port})"
        try:
            if rank == self._local_ranks[0]:
                sender = peers[target_of.index(this_node)]  # the node whose target is this one
                # Apart from the copies, each node watches the heartbeats of the next one, to notice its loss.
                next_node = peers[(this_node + 1) % len(peers)]
                self._link.pair(session, sender.ranks, keep=kept.name if kept else "", watch=next_node)
            self._link.open(session, rank, target)
        except OSError as error:
            _log.warning("Snapshots are not mirrored, %s: %s", CONSEQUENCE, error)
            return None
        return target

    def _exchange_addresses(self, *, offers_own: bool) -> list[_NodeAddress]:
        """Return the addresses of the nodes that accept mirrors, from their first ranks. Collective."""
        offer = self._listen() if offers_own and self._ranks.rank == self._local_ranks[0] else None
        offers = filter(None, self._ranks.gather(offer))
        return [_NodeAddress(hostname, msgspec.convert(peer, resolved(Peer))) for hostname, peer in offers]

    @parts.MIRRORS.function()
    def _listen(self) -> list[object] | None:
        try:
            host = healing_address(reachable_address(TrainerSettings.read().master_addr))
            return [socket.gethostname(), msgspec.to_builtins(self._link.listen(host, self._local_ranks))]
        except (OSError, ConfigError) as error:
            _log.warning("Snapshots are not mirrored, %s: %s", CONSEQUENCE, error)
            return None

    def begin(self, snapshot: str, step: int) -> None:
        """Record that a snapshot will be mirrored. ``send`` follows when it is sealed."""
        self._sending = Mirrored(snapshot, step, time.time())
        self._outcome = None
        self._pace.copy_began(self._voted_at)

    def send(self, slot: Slot, snapshot: str) -> None:
        """Have the snapshot server copy a sealed slot. Does not block."""
        with parts.MIRRORS:
            self._request_copy(slot, snapshot)
            return
        self._outcome = CopyOutcome(snapshot, 0.0, "an internal error", lacks_memory=False)

    def _request_copy(self, slot: Slot, snapshot: str) -> None:
        # The target must not overwrite the last complete mirror.
        keep = self.newest.snapshot if self.newest else ""
        # The mirrors that this node receives must leave room for its ranks to return to their peak memory.
        reserved = len(self._local_ranks) * below_peak_bytes()
        try:
            self._link.copy(slot, snapshot, keep, reserved)
        except OSError as error:
            self._outcome = CopyOutcome(snapshot, 0.0, str(error), lacks_memory=False)

    def vote(self, vote: Vote, now: float) -> Vote:
        """Return ``vote`` with the state of this rank's copy."""
        self._voted_at = now
        with parts.MIRRORS:
            return self._with_outcome(vote, now)
        return vote._replace(skip_mirror=True, mirror_failed=True)

    def _with_outcome(self, vote: Vote, now: float) -> Vote:
        self._pace.step_ended(now)
        if self._sending is None:
            return vote._replace(skip_mirror=not self._pace.allows_copy(now, 0.0))
        if (outcome := self._poll(self._sending.snapshot)) is None:
            return vote._replace(is_mirroring=True)
        # A lack of memory is left to the snapshot schedule, which then turns mirrors off.
        if outcome.error != self._problem and outcome.error and not outcome.lacks_memory:
            _log.warning("Cannot mirror snapshots to %s, %s: %s", self._target, CONSEQUENCE, outcome.error)
        self._problem = outcome.error
        return vote._replace(
            skip_mirror=not self._pace.allows_copy(now, outcome.copy_s),
            mirror_failed=bool(outcome.error),
            mirror_lacks_memory=outcome.lacks_memory,
        )

    @parts.MIRRORS.function()
    def observe(self, agreed: Vote) -> None:
        """Record the outcome of the copy in progress. A flag in ``agreed`` is set if any rank has set it."""
        if self._sending is None:
            return
        if agreed.is_mirroring and not agreed.abandons_mirror:
            return  # some rank is still sending, and none has failed
        if agreed.mirror_failed:
            self._pace.copy_failed(self._voted_at)  # delays the next copy
            self._failures += 1
        elif agreed.abandons_mirror or self._outcome is None:
            # The snapshot itself has failed on some rank. A failure time of ``-inf`` delays nothing.
            self._pace.copy_failed(-inf)
        else:
            self.newest = self._sending
            self._failures = 0
            self._pace.copy_ended(self._outcome.copy_s)
        self._sending = None

    @parts.MIRRORS.function()
    def drop(self) -> None:
        """Free the mirrors that this node holds."""
        self.newest = self._sending = None
        with suppress(OSError):
            self._link.drop()

    def _poll(self, snapshot: str) -> CopyOutcome | None:
        try:
            while self._outcome is None and (outcome := self._link.poll()):
                if outcome.snapshot == snapshot:  # others belong to abandoned copies
                    self._outcome = outcome
        except OSError as error:
            self._outcome = CopyOutcome(snapshot, 0.0, str(error), lacks_memory=False)
        return self._outcome
