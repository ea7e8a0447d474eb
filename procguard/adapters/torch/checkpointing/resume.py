"""Resumes from the newest in-memory snapshot or on-disk checkpoint that is intact on all ranks.

The candidates are the checkpoints, and the snapshots that all ranks find on their own nodes. If there is no
such snapshot, ``SnapshotRecovery`` first tries to complete one from what the nodes still hold, including
their *mirrors* (copies of another node's snapshots). The ranks then read the best candidate, and all move on
to the next if any rank finds it damaged.

A *session* is the random ID of one attempt, with which the names of its snapshots begin. A checkpoint is
*staged* while the ranks write it, and *published* once it is complete.

The *resume check* compares the first repeated step with the fingerprint that the failed attempt recorded of
it. An interrupted step has only part of a fingerprint.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, NamedTuple

from procguard.adapters.torch.checkpointing.memory import SnapshotMemory
from procguard.adapters.torch.checkpointing.reader import Reader
from procguard.adapters.torch.checkpointing.resuming.recovery import SnapshotRecovery
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.env import TrainerSettings
from procguard.errors import CheckpointError
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.fingerprint_format import decode
from procguard.snapshots.finished import has_finished
from procguard.snapshots.format import Damaged, Part, TensorNode, leaves, skeleton
from procguard.snapshots.slots import RESUMES_MAX, NodeSnapshot, Slot, session_of, snapshots_in
from procguard.snapshots.storage.failures import use_directory
from procguard.system.logs import once_per_console

Consolidation = SnapshotRecovery  # its name in earlier releases

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class Candidate(NamedTuple):
    """A snapshot or checkpoint. Candidates are compared as tuples and tried in descending order."""

    is_trusted: bool
    """False if the job has repeatedly resumed from this snapshot without completing a step."""
    step: int
    snapshot: str
    """The name of a snapshot in memory, or empty for a checkpoint."""


class Resumed(NamedTuple):
    reader: Reader
    state: dict[str, Any]
    slot: Slot | None
    """This rank's snapshot buffer, if the state came from memory."""
    damaged: list[int]
    """The steps of newer checkpoints that could not be read."""
    is_restored: bool
    """Whether the state came from memory, in which a new node has just received it from a mirror."""

    @property
    def is_from_memory(self) -> bool:
        return self.slot is not None


class Resumption:
    """Selects and reads the state to resume from. Collective: an error on one rank is raised on all.

    Args:
        mirrors: another node's snapshots that this node holds. None except on the node's first rank.
        is_only_replica: whether no other replica can heal this one.

    Attributes:
        reached_step: after ``run``, the highest step that the latest attempt has left a trace of. It
            only serves to report lost steps, and does not affect the choice.
    """

    def __init__(
        self,
        directory: CheckpointDirectory,
        ranks: RankGroup,
        memory: SnapshotMemory,
        mirrors: list[NodeSnapshot] | None,
        *,
        is_only_replica: bool,
    ) -> None:
        self._mirrors = mirrors
        self._is_only_replica = is_only_replica
        self._memory = memory
        slots = memory.slots
        self._has_tried_recovery = False
        self._recovered_in_memory: str | None = None
        """The name of the snapshot that ``SnapshotRecovery`` has completed in memory, if any."""
        sealed = filter(None, (slot.read_sealed() for slot in slots))
        indexes = [held.metadata for held in (*sealed, *(mirrors or ()))]
        traces = [(index.job.since, index.part.step, session_of(index.part.snapshot)) for index in indexes]
        self._trace = max(traces, default=(0.0, 0, ""))
        """The start, highest step and session of the latest attempt that has left a snapshot on this node."""
        self.reached_step = 0
        self._directory = directory
        self._ranks = ranks
        self._snapshots = {snapshot.name: snapshot for snapshot in snapshots_in(slots)}

    def run(self, read: Callable[[Reader], dict[str, Any]], files: ExitStack) -> Resumed | None:
        """Call ``read`` on each candidate until one is intact. Returns None if there are no candidates.

        Checkpoint files stay open until the caller closes ``files``.

        Raises:
            CheckpointError: all checkpoints are damaged, or the file system failed.
            UsageError: ``read`` rejected the state, or the checkpoint format is unknown.
        """
        damaged: list[int] = []
        problems: list[str | None] = []
        self.reached_step = self._find_reached_step()
        while candidates := [
            candidate
            for candidate in self._collect_candidates()
            if candidate.snapshot or candidate.step not in damaged
        ]:
            best = max(candidates)
            chosen = self._with_whole_step(best, candidates)
            snapshot = None
            where = f"the checkpoint {self._directory.dir_of(chosen.step)}"
            if chosen.snapshot:
                snapshot = self._snapshots[chosen.snapshot]
                where = f"the snapshot of step {chosen.step} in memory"
            attempt = partial(self._try_read, chosen.step, snapshot, read, files)
            outcome = self._ranks.run_on_all_ranks(attempt)
            problems = self._ranks.gather(outcome if isinstance(outcome, str) else None)
            if not isinstance(outcome, str) and not any(problems):
                slot = snapshot.by_rank[self._ranks.rank].slot if snapshot else None
                self._report_lost_steps(candidates, chosen, slot)
                self._warn(f"Resuming from {where}")
                self._report_finished(chosen.step)
                return Resumed(*outcome, slot, damaged, chosen.snapshot == self._recovered_in_memory)
            self._warn(f"Skipping {where}, which is damaged: {next(filter(None, problems))}")
            if snapshot is None:
                damaged.append(chosen.step)
            else:
                self._reject(chosen.snapshot)
        if problems:  # cannot train from scratch: a failed read may have overwritten some weights
            raise CheckpointError(
                f"all checkpoints in {self._directory.path} are damaged ({next(filter(None, problems))}); "
                "restore one from a backup, or move them away to train from the start"
            )
        self._report_rollback(0)
        if self._is_only_replica and not self.reached_step and TrainerSettings.read().restart_count:
            self._warn(
                f"Restarting from step 0: neither memory nor {self._directory.path} holds a later step"
            )
        return None

    def _with_whole_step(self, best: Candidate, candidates: list[Candidate]) -> Candidate:
        """In the first restart, go back one more step if only that lets the resume check compare a whole one.

        With a snapshot after every step, the newest one is always followed by the interrupted step.
        """
        previous = max((other for other in candidates if other != best), default=best)
        is_in_memory = best.snapshot and previous.snapshot and previous.is_trusted
        if not is_in_memory or previous.step != best.step - 1:
            return best
        is_first = TrainerSettings.read().restart_count == 1
        is_useful = is_first and self._has_whole_step(previous) and not self._has_whole_step(best)
        return previous if all(self._ranks.gather(is_useful)) else best

    def _has_whole_step(self, candidate: Candidate) -> bool:
        """Return whether the step after a snapshot was recorded to its end, for the resume check."""
        slot = self._snapshots[candidate.snapshot].by_rank[self._ranks.rank].slot
        fingerprint = decode(slot.fingerprint, candidate.snapshot)
        return fingerprint is not None and fingerprint.next_rates is not None and bool(fingerprint.updates)

    def _try_read(
        self,
        step: int,
        snapshot: NodeSnapshot | None,
        read: Callable[[Reader], dict[str, Any]],
        files: ExitStack,
    ) -> tuple[Reader, dict[str, Any]] | str:
        """Return the reader and the state, or an error message if the data is corrupt."""
        rank = self._ranks.rank
        try:
            if snapshot is None:
                reader = Reader.of_checkpoint(self._directory, step, rank, self._ranks.size, files)
            else:
                reader = Reader.of_snapshot(snapshot, rank)
            return reader, read(reader)
        except Damaged as error:
            return str(error)
        except OSError as error:  # I/O errors may be transient, so do not fall back to an older checkpoint
            raise CheckpointError(f"cannot read {self._directory.dir_of(step)}: {error}") from error

    def _collect_candidates(self) -> list[Candidate]:
        """Return the snapshots that all ranks have, after a recovery if needed, and rank 0's checkpoints."""
        in_memory = self._snapshots_on_all_ranks()
        if not in_memory and not self._has_tried_recovery:
            self._recover(may_use_memory=True)
            in_memory = self._snapshots_on_all_ranks()
        steps = self._ranks.run_on_all_ranks(self._checkpoint_steps)
        # After repeated failures, the launcher writes the newest snapshot to disk before it backs off. If
        # that snapshot causes the failures, so does its checkpoint. Prefer a trusted snapshot to both.
        suspect = {candidate.step for candidate in in_memory if not candidate.is_trusted}
        if not any(candidate.is_trusted for candidate in in_memory):
            suspect.clear()
        return in_memory + [Candidate(step not in suspect, step, "") for step in self._ranks.gather(steps)[0]]

    def _snapshots_on_all_ranks(self) -> list[Candidate]:
        rank = self._ranks.rank
        size = self._ranks.size
        own = [
            (not snapshot.is_suspect, snapshot.step, snapshot.name)
            for snapshot in self._snapshots.values()
            if rank in snapshot.by_rank and snapshot.metadata.part.ranks == size
        ]
        offers = [[Candidate(*fields) for fields in of_rank] for of_rank in self._ranks.gather(own)]
        names = set.intersection(*({offer.snapshot for offer in of_rank} for of_rank in offers))
        # The minimum makes a snapshot untrusted if any rank distrusts it.
        return [
            min(offer for of_rank in offers for offer in of_rank if offer.snapshot == name) for name in names
        ]

    def _reject(self, name: str) -> None:
        if name == self._recovered_in_memory:
            # It need not be damaged. If the script now shards the model differently, a rank needs parts that
            # are on other nodes, and can read those only from disk.
            self._recover(may_use_memory=False)
        else:
            del self._snapshots[name]

    def _recover(self, *, may_use_memory: bool) -> None:
        """Bring a snapshot to the ranks that lack it, or else write it to disk, where all can read it."""
        # Only the first rank of each node has a list of mirrors, and acts for its node.
        snapshots = [] if self._mirrors is None else list(self._snapshots.values())
        recovery = SnapshotRecovery(self._directory, self._ranks, snapshots, self._mirrors or [])
        step = recovery.run(self._memory if may_use_memory else None, awaits_any_node=self._is_only_replica)
        self.reached_step = max(self.reached_step, step)
        self._recovered_in_memory = recovery.restored
        self._snapshots = {
            snapshot.name: snapshot
            for snapshot in snapshots_in(self._memory.slots)
            if snapshot.name == self._recovered_in_memory
        }
        self._has_tried_recovery = True

    # --- reporting ----------------------------------------------------------------------------------

    def _find_reached_step(self) -> int:
        _, step, session = max(self._ranks.gather(self._trace))
        return int(max(self._ranks.gather(max(step, self._staged_step(session)))))

    def _report_lost_steps(self, candidates: list[Candidate], chosen: Candidate, slot: Slot | None) -> None:
        """Warn if the job had saved a later step than it can resume from. Collective."""
        best = max(candidates)
        # Only an untrusted candidate can be newer than the best one.
        if (newest := max(candidate.step for candidate in candidates)) > best.step:
            self._warn(
                f"Skipping the snapshot of step {newest}: the last {RESUMES_MAX} restarts from it "
                "failed before they completed a step"
            )
        # If the last attempt began here too and completed no step, it has already reported the loss.
        if any(self._ranks.gather(bool(slot and slot.resumes))):
            self.reached_step = chosen.step
        # ``chosen`` may be one step older for the sake of the resume check, which is no reason to warn.
        self._report_rollback(best.step)

    def _report_rollback(self, step: int) -> None:
        if self._is_only_replica and self._ranks.rank == 0:  # otherwise, a peer may still heal this replica
            report_rollback(self.reached_step, step)

    def _report_finished(self, step: int) -> None:
        with suppress(OSError):
            if self._ranks.rank == 0 and has_finished(self._directory, step):
                self._warn(
                    f"The job in {self._directory.path} has already finished, at step {step}. It trains "
                    "further only if its limit was raised. To start over, choose another directory"
                )

    def _staged_step(self, session: str) -> int:
        """Return the highest step that ``session``, or any if it is empty, has staged but not published."""
        with suppress(OSError):
            if self._ranks.rank == 0:
                names = self._directory.staging_versions(lambda name: session in name, limit=0)
                return max((int(name.partition("-")[0]) for name in names), default=0)
        return 0

    def _checkpoint_steps(self) -> list[int]:
        return use_directory(self._directory.path, self._directory.steps) if self._ranks.rank == 0 else []

    def _warn(self, text: str) -> None:
        if self._ranks.rank == 0:
            _log.warning("%s", text)


def report_rollback(reached_step: int, step: int) -> None:
    if reached_step > step:
        _log.warning(
            "Going back from step %d to step %d: the newer state is unusable, or lacks the part of a rank "
            "that was lost, was removed or could not write it",
            reached_step,
            step,
        )


def report_borrowed_optimizer_state(reader: Reader, ranks: RankGroup, is_shared: bool) -> None:
    """Warn if the ranks saved separate optimizer states that may differ, and cannot each get their own.

    That happens when 4 ranks resume a local SGD job of 2. ``is_shared`` is whether the model's parallelism
    should keep the state equal on all ranks.
    """
    holders, part_of = reader.parts
    saved_ranks = reader.part.ranks
    if ranks.rank or (saved_ranks == ranks.size and len(holders) == saved_ranks):
        return
    # A tensor's ``group`` is the lowest rank that holds it. In the last rank's part, 0 therefore means that
    # the tensor is shared with rank 0.
    nodes = _optimizer_tensors(part_of(holders[-1]))
    has_own_tensors = any(node.group for node in nodes)
    has_own_non_scalars = any(node.group and node.shape for node in nodes)
    if is_shared and not has_own_non_scalars:  # the ranks had not diverged
        return
    is_all_shared_with_rank_0 = holders[-1] != 0 and bool(nodes) and not has_own_tensors
    if is_all_shared_with_rank_0:  # the snapshot had found the ranks' states equal, and stored one
        return
    if len(holders) < saved_ranks or len({_own_optimizer_state(part_of(holder)) for holder in holders}) > 1:
        _log.warning(
            "The optimizer state may differ between ranks. The checkpoint has that of %d of %d ranks, and %d "
            "ranks resume from it, so some continue with the state of another rank",
            len(holders),
            saved_ranks,
            ranks.size,
        )


def _optimizer_tensors(part: Part) -> list[TensorNode]:
    return [node for _, node in leaves(skeleton(part)["optimizer"]) if isinstance(node, TensorNode)]


def _own_optimizer_state(part: Part) -> frozenset[tuple[str, int]]:
    unsharded = {node.key for node in _optimizer_tensors(part) if node.sharding is None}
    return frozenset((chunk.key, chunk.crc32) for chunk in part.chunks if chunk.key in unsharded)
