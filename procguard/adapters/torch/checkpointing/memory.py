"""Obtains the memory for one rank's snapshots.

If ``procguard-run`` started the process, the memory belongs to its snapshot server and survives a restart.
Otherwise, the process allocates one buffer, which it uses only to write checkpoints in the background.

A *mirror* is a copy of a node's snapshot in another node's memory, which survives the loss of the first.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from uuid import uuid4

from procguard.adapters.torch.checkpointing.buffers import Buffer
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.env import TrainerSettings
from procguard.errors import UsageError
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.mirrors.link import MirrorLink
from procguard.snapshots.server.client import SnapshotClient, socket_path
from procguard.snapshots.slots import NodeSnapshot, Slot, snapshots_in

_log = logging.getLogger(__name__)


class SnapshotMemory:
    """One rank's snapshot buffers, and the nodes of all ranks. The constructor is a collective call.

    Args:
        on_restart: called on another thread when ``procguard-run`` announces a restart.
        resources: closing it closes the connections and this process's handles of the buffers.

    Attributes:
        link: the connection to this node's snapshot server. None unless every rank has a server.
        mirror_link: the connection for mirroring. None unless every rank's server supports mirrors.
        session: a random ID that all ranks share. It changes with every restart.
        job_ids: the values that identify a job without a lighthouse. See ``Job.places``.
        nodes: the ID of each rank's node. If ``link`` is None, all ranks count as one node.
        neighbors: the ranks on this node, including this rank.
        slots: the shared memory of all ranks on this node, for resuming. Empty if ``link`` is None.
        buffers: the memory that this rank writes its snapshots to.
    """

    def __init__(
        self,
        directory: CheckpointDirectory,
        ranks: RankGroup,
        on_restart: Callable[[], None],
        resources: ExitStack,
    ) -> None:
        link, mirror_link = _connect(directory, resources)
        offer = [link and link.node, uuid4().hex[:16], directory.path.name, bool(mirror_link)]
        nodes, sessions, paths, can_mirror = zip(*ranks.gather(offer), strict=True)
        if len(names := sorted(set(paths))) > 1:
            resources.close()
            raise UsageError(f"checkpoint_dir differs between ranks ({names}); use one directory")
        self.session = sessions[0]
        self.mirror_link = mirror_link if all(can_mirror) else None
        # On NFS, a lost node's lock on the directory can linger. The restarted job recognizes that lock as
        # its own if any of these IDs is unchanged.
        self.job_ids = tuple(sorted(filter(None, {*nodes, TrainerSettings.read().job_key})) or [self.session])
        self.link = link if all(nodes) else None
        # A snapshot stores each replicated tensor once per node, so that every node can resume from its own
        # memory. Without ``procguard-run``, snapshots do not survive a restart, so a single copy is enough.
        self.nodes = nodes if self.link else ("",) * ranks.size
        self.neighbors = tuple(i for i, node in enumerate(self.nodes) if node == self.nodes[ranks.rank])
        if self.link is None:
            self.slots = []
            own = [Slot()]
        else:
            by_rank = self.link.slots(directory.path, len(self.neighbors), on_restart)
            self.slots = [slot for slots in by_rank for slot in slots]
            own = by_rank[self.neighbors.index(ranks.rank)]
        for slot in self.slots or own:
            resources.callback(slot.close)
        self.buffers = [Buffer(slot) for slot in own]

    def held_mirrors(self, stack: ExitStack) -> list[NodeSnapshot]:
        """Return the mirrors that this node holds for another node. Closing ``stack`` closes them."""
        with suppress(OSError):
            if self.mirror_link is not None:
                return snapshots_in([stack.enter_context(closing(slot)) for slot in self.mirror_link.held()])
        return []


def _connect(
    directory: CheckpointDirectory, resources: ExitStack
) -> tuple[SnapshotClient | None, MirrorLink | None]:
    """Connect to this node's snapshot server, if there is one."""
    if (path := socket_path()) is None:
        return None, None
    try:
        link = resources.enter_context(closing(SnapshotClient(path)))
    except OSError as error:
        _log.warning(
            "The launcher's snapshots are unavailable, and none will outlive this process: %s", error
        )
        return None, None
    if not link.has_mirrors:
        return link, None
    return link, resources.enter_context(closing(MirrorLink(path, directory.path)))
