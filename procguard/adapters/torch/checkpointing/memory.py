"""Where one rank's snapshots are kept: in ``procguard-run``, if it started this process, or else here."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from uuid import uuid4

from procguard.adapters.torch.checkpointing.buffers import Buffer
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.env import TrainerSettings, Variable
from procguard.errors import UsageError
from procguard.snapshots import keeper
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.mirrors.link import MirrorLink
from procguard.snapshots.slots import Slot, Snapshot, snapshots_in

_log = logging.getLogger(__name__)


class SnapshotMemory:
    """The constructor is a collective call. Closing ``resources`` releases everything.

    Args:
        on_restart: called on another thread when ``procguard-run`` announces a restart.

    Attributes:
        link: None unless the snapshots of all ranks outlive their processes.
        session: identifies this start of the replica's ranks.
        nodes: the node of each rank.
        neighbors: the ranks on this node.
        slots: those of all ``neighbors``. Empty without a ``link``.
        buffers: this rank's own slots.
    """

    def __init__(
        self,
        directory: CheckpointDirectory,
        ranks: RankGroup,
        on_restart: Callable[[], None],
        resources: ExitStack,
    ) -> None:
        link = None
        self.mirror_link: MirrorLink | None = None
        if isinstance(path := Variable(keeper.SOCKET_ENV_VAR, str).read(os.environ), str):
            try:
                link = keeper.KeeperLink(path)
                resources.callback(link.close)
                if link.has_mirrors:
                    self.mirror_link = MirrorLink(path, directory.path)
                    resources.callback(self.mirror_link.close)
            except OSError as error:
                _log.warning(
                    "The launcher's snapshots are unavailable, and none will outlive this process: %s", error
                )
        offer = [link and link.node, uuid4().hex[:16], directory.path.name, bool(self.mirror_link)]
        nodes, sessions, paths, can_mirror = zip(*ranks.gather(offer), strict=True)
        if len(names := sorted(set(paths))) > 1:
            resources.close()
            raise UsageError(f"checkpoint_dir differs between ranks ({names}); use one directory")
        self.session = sessions[0]
        if not all(can_mirror):
            self.mirror_link = None
        # Any surviving node identifies the job, because a lost node's lock can linger on NFS.
        self.places = tuple(sorted(filter(None, {*nodes, TrainerSettings.read().job_key})) or [self.session])
        self.link = link if all(nodes) else None
        # A snapshot stores each replicated tensor once per node, so that every node can resume from its own
        # memory. Without ``procguard-run``, snapshots do not survive a restart, so a single copy is enough.
        self.nodes = nodes if self.link else ("",) * ranks.size
        self.neighbors = tuple(i for i, node in enumerate(self.nodes) if node == self.nodes[ranks.rank])
        if self.link is None:
            self.slots, own = [], [Slot()]
        else:
            by_rank = self.link.slots(directory.path, len(self.neighbors), on_restart)
            self.slots = [slot for slots in by_rank for slot in slots]
            own = by_rank[self.neighbors.index(ranks.rank)]
        for slot in self.slots or own:
            resources.callback(slot.close)
        self.buffers = [Buffer(slot) for slot in own]

    def held_mirrors(self, stack: ExitStack) -> list[Snapshot]:
        with suppress(OSError):
            if self.mirror_link is not None:
                return snapshots_in([stack.enter_context(closing(each)) for each in self.mirror_link.held()])
        return []
