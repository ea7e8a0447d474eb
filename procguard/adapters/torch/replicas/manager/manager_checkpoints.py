"""Decides when a ``TrainingManager`` saves its state, and which state is safe to save.

``Snapshotter`` does the saving. A *snapshot* is a copy in memory, which every replica takes. A *checkpoint*
is a copy on disk, which normally only one elected replica, the *writer*, makes. In each step, the Manager
calls:

1. ``before_step``, which takes a snapshot of the previous step if one is due.
2. ``before_heal``, if the replica loads a peer's state.
3. ``before_commit``, and then ``on_step_ended``, which starts the ranks' vote on the next snapshot.

Besides the regular checkpoints, one is written in three cases that put the state at risk: a failure has left
this replica with the only copy, the lighthouse is unreachable, or no quorum forms after a peer's exit.
``finish`` writes the last one, or ``save_intact_state`` if a healthy replica cannot continue.
"""

from __future__ import annotations

import atexit
import logging
import os
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import Any

from procguard.adapters.torch.checkpointing.at_exit import finish_at_exit
from procguard.adapters.torch.checkpointing.ctrl_c import CtrlC, warn_of_unfinished_step
from procguard.adapters.torch.checkpointing.resume import report_rollback
from procguard.adapters.torch.checkpointing.snapshotter import Snapshotter
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.adapters.torch.replicas.manager.job_identity import job_of
from procguard.adapters.torch.replicas.manager.manager_state import ManagerState
from procguard.client.membership.membership import Membership
from procguard.client.options import ManagerOptions
from procguard.client.progress import set_hang_timeout
from procguard.client.script_exit import script_exit
from procguard.env import TrainerSettings
from procguard.errors import ProcGuardError
from procguard.snapshots.options import CheckpointOptions
from procguard.snapshots.outlier_runs import OutlierRuns
from procguard.wire.messages import Divergence, Incarnation, LeaveReason

LIGHTHOUSE_POLL_INTERVAL_S = 1.0
BLOCKED_POLLS = 3
"""A replica saves if it commits nothing for this many polls, while it lacks the lighthouse or a quorum."""

_log = logging.getLogger(__name__)


class _Savable(Enum):
    """What this rank may save."""

    LIVE_STATE = auto()
    """The model and optimizer hold a committed step."""
    LAST_SNAPSHOT = auto()
    """A peer's state is being loaded, which may fail on some ranks. This lasts until the next commit."""
    WITHHELD = auto()
    """The live state differs from that of most replicas, so no snapshot of it may be taken or resumed."""


class ManagerCheckpoints:
    """The snapshots and checkpoints of one rank.

    The constructor resumes from the newest intact state. It is a collective. ``joined`` has the options
    with which the Manager has joined the job. ``before_failed_exit`` is called before the checkpoints of a
    failed script are closed.

    Attributes:
        is_open: False after the final checkpoint.
    """

    def __init__(
        self,
        manager: Any,
        membership: Membership,
        joined: ManagerOptions,
        options: CheckpointOptions,
        state: ManagerState,
        awaits_quorum: Callable[[], bool],
        *,
        before_failed_exit: Callable[[], None] = lambda: None,
    ) -> None:
        self._manager = manager
        self._membership = membership
        self._awaits_quorum = awaits_quorum
        self.state = state
        self.is_open = True
        self._before_failed_exit = before_failed_exit
        self._pid = os.getpid()
        self._savable = _Savable.LIVE_STATE
        self._is_writer = True
        self._has_lost_peer = False
        """Whether a peer has exited since the last commit."""
        self._step_at_last_poll = 0
        self._blocked_polls = 0
        self._last_peers: set[Incarnation] = set()
        """The members of the last quorum that had several, until a checkpoint has made up for their loss."""
        self.ctrl_c = CtrlC()
        self._is_single_rank = joined.group_world_size == 1
        # ``has_peers`` is also true for a single replica that uses a lighthouse.
        is_only_replica = not manager.has_peers or TrainerSettings.read().num_replica_groups == 1
        state.add_settings(manager.settings)
        with manager.pause_progress("resume"):
            self.snapshots = Snapshotter(
                options,
                RankGroup(joined.group_rank, joined.group_world_size, membership.check_group),
                state.model,
                state.read,
                manager.settings,
                replica=joined.replica_id,
                job=job_of(joined) if manager.has_peers else None,
                is_only_replica=is_only_replica,
                signals=manager._stop_signals if manager.stops_on_sigterm else None,
            )
            self.snapshots.resume(state.read_saved, state.load)
        self._verified_step = state.step
        """The last step whose state is above suspicion: the resumed one, or one that matched the peers'."""
        self._last_divergence: Divergence | None = None
        self.outliers = OutlierRuns(self.snapshots.directory.storage)
        self._step_before_restart = 0 if is_only_replica or joined.group_rank else self.snapshots.reached_step
        """The step that this replica had reached, or 0. The first commit shows if a peer still had it."""
        # If ``procguard-run`` holds the snapshots, it writes one on Ctrl-C. Otherwise this process must.
        if not self.snapshots.outlives_process:
            self.ctrl_c.install()
        script_exit.watch()
        atexit.register(self._at_exit)
        # This process can resume, so have the launcher restart it if it hangs. With peers, the user can opt
        # out with ``progress_timeout=None``. Without peers, None is just the default.
        if joined.progress_timeout is not None or not manager.has_peers:
            set_hang_timeout(self, max(joined.timeout.total_seconds(), joined.progress_timeout_s))
        if manager.has_peers:
            manager.on_failure(self._on_peer_exit)
            self._watch_lighthouse(was_unreachable=False)

    def before_step(self) -> None:
        """Take the snapshot that is due. After a stop request or Ctrl-C, save and exit instead."""
        self.state.model.step_begins()
        self._manager.exit_if_stopped()
        if not self._manager.steps_begun():
            self.state.training_begins()
            self._manager.settings.report()
        is_interrupted = self.snapshots.step_ended(self.state.step)
        if is_interrupted or (self._is_single_rank and self.ctrl_c.is_pending):
            step = self.state.step if self._savable is _Savable.LIVE_STATE else None
            with self._manager.pause_progress("checkpoint"):
                self.ctrl_c.save_and_raise(
                    partial(self.snapshots.finish, step, has_failed=False, wait_for_ranks=True)
                )

    def before_heal(self) -> None:
        """Let a running copy finish before a peer's state overwrites the tensors."""
        self.snapshots.wait()
        if self._savable is _Savable.LIVE_STATE:
            self._savable = _Savable.LAST_SNAPSHOT

    def before_commit(self) -> None:
        """In the first step, release the checkpoint from which the replica has resumed."""
        is_first_step = not self._manager.has_voted()
        if is_first_step:
            self.state.first_step_ended()
            self.snapshots.files.close()

    def on_step_ended(self, *, committed: bool, is_writer: bool, is_outvoted: bool = False) -> None:
        """Have the ranks agree on whether to save this step, and publish the age of the saved state.

        ``is_outvoted`` means that this replica's state differs from that of most replicas.
        """
        self.state.model.step_ended()
        has_peers = self._manager.has_peers
        if committed:
            # An outvoted replica is the writer only if no healthy one is left. Until then, a restart of the
            # whole job must not find its state.
            self._savable = _Savable.WITHHELD if is_outvoted and not is_writer else _Savable.LIVE_STATE
            self._has_lost_peer = False
            self._is_writer = is_writer
            self.ctrl_c.step_ended()
            if has_peers and not self._membership.group_rank:
                self._save_if_only_copy()
            # Report lost steps if the job has continued from an earlier step than this replica had reached.
            if self._step_before_restart:
                report_rollback(self._step_before_restart, self.state.step - 1)
                self._step_before_restart = 0
        # Ranks notice Ctrl-C at different times, so they vote in order to stop after the same step.
        wants_stop = self.ctrl_c.is_pending and not self._is_single_rank
        if committed and self._savable is _Savable.WITHHELD:
            self.snapshots.withhold(wants_stop=wants_stop)
        else:
            step = self.state.step if committed else None
            self.snapshots.vote(step, is_writer=self._is_writer, wants_stop=wants_stop)
        if has_peers:
            status = self.snapshots.status()
            is_failing = status.error is not None
            self._membership.status.write_checkpoint_info(
                status.snapshot_age_s,
                status.checkpoint_age_s,
                status.checkpoint_step,
                is_failing,
                status.mirror_age_s,
            )

    def _save_if_only_copy(self) -> None:
        """Request one checkpoint when a failure has left this replica alone with the state."""
        if len(members := self._manager.members()) > 1:
            self._last_peers = {member.incarnation for member in members}
            return
        # A peer that leaves gracefully writes its own checkpoint, and a slow one still has its state.
        has_lost_peer = self._last_peers and any(
            failure.incarnation in self._last_peers
            and (not failure.left_in_good_order or failure.cause.leave_reason is LeaveReason.FAILED)
            for failure in self._manager.failures()
        )
        has_just_restarted = bool(self._step_before_restart)
        if has_lost_peer or has_just_restarted:  # a restarted replica does not know its former peers
            self._last_peers = set()
            self.snapshots.request_checkpoint()

    def on_states_compared(self, divergence: Divergence | None, last_writer: str | None) -> None:
        """Act on a comparison of the replicas' states, before any heal. None means that they match."""
        if divergence is None:
            self._verified_step = self.state.step
        elif divergence != self._last_divergence and len(divergence.majority) > len(divergence.odd):
            self._last_divergence = divergence
            if self._manager.replica_id() in divergence.majority:
                self._verified_step = self.state.step
            elif self._manager.replica_id() in divergence.odd and self._savable is not _Savable.WITHHELD:
                self.discard_state()
            if last_writer in divergence.odd:
                self.snapshots.request_checkpoint()  # replaces those that are set aside

    def save_intact_state(self) -> None:
        """Write the last committed step, which may be the only copy, because this replica cannot continue.

        The caller must have undone any step in progress. ``procguard-run`` writes its snapshots itself.
        """
        if self._savable is not _Savable.LIVE_STATE or self.snapshots.outlives_process:
            return
        step = self.state.step
        if not self._membership.group_rank:
            _log.warning("This replica cannot continue; saving step %d", step)
        try:
            with self._manager.pause_progress("checkpoint"):
                self.snapshots.finish(step, has_failed=False, wait_for_ranks=False, is_writer=self._is_writer)
        except ProcGuardError as error:  # must not hide the error that ends the training
            _log.error("Step %d was not saved: %s", step, error)

    def discard_state(self) -> None:
        """Keep a state that has diverged from being saved or resumed."""
        self._savable = _Savable.WITHHELD
        self.snapshots.discard()
        self.snapshots.retract_checkpoint(self._verified_step)

    def finish(self, *, has_failed: bool = False, waits: bool = True, is_complete: bool = False) -> None:
        """Write the final checkpoint, once.

        ``has_failed`` means that the script has failed, ``waits`` that the other ranks make this call too,
        and ``is_complete`` that training has reached its end.
        """
        if not self.is_open:
            return
        if has_failed and not self.ctrl_c.is_urgent:
            self._before_failed_exit()
        self.is_open = False
        # With None, only an existing snapshot is written.
        step = self.state.step if self._savable is _Savable.LIVE_STATE else None
        atexit.unregister(self._at_exit)
        set_hang_timeout(self, 0.0)
        if not has_failed:
            self._manager.settings.report()
        elif self.ctrl_c.is_pending and step is not None and not self._has_provisional_updates:
            # Ctrl-C also kills the workers of the script's own ``DataLoader``, which makes the loop raise.
            # The weights are intact, so save them as after a stop. The other ranks may not get here.
            has_failed = False
            waits = False
            warn_of_unfinished_step(step)
        try:
            # ``is_urgent`` means a second Ctrl-C, with which the user declines to wait for the checkpoint.
            if not (has_failed and self.ctrl_c.is_urgent):
                with self._manager.pause_progress("checkpoint"):
                    self.snapshots.finish(
                        step,
                        has_failed=has_failed,
                        wait_for_ranks=waits,
                        is_writer=self._is_writer,
                        is_complete=is_complete and not self.ctrl_c.was_raised,
                    )
        finally:
            self.ctrl_c.close()
            self.snapshots.close()

    @property
    def _has_provisional_updates(self) -> bool:
        """Whether one of several optimizers has updated its weights in a step that has not committed."""
        return loop_of(self._manager).is_between_optimizer_steps()

    def _at_exit(self) -> None:
        if os.getpid() == self._pid:
            finish_at_exit(partial(self.finish, waits=False), "manager.shutdown()")

    def _on_peer_exit(self, notice: object) -> None:
        self._has_lost_peer = True

    def _watch_lighthouse(self, *, was_unreachable: bool) -> None:
        """Save as soon as the lighthouse is unreachable. Polls on another thread, as training may block."""
        if self.is_open:
            is_unreachable = self._membership.is_lighthouse_unreachable
            if is_unreachable and not was_unreachable and self._is_writer:
                self.snapshots.save_soon()
            self._save_if_blocked(is_unreachable=is_unreachable)
            self._membership.call_later(
                LIGHTHOUSE_POLL_INTERVAL_S, partial(self._watch_lighthouse, was_unreachable=is_unreachable)
            )

    def _save_if_blocked(self, *, is_unreachable: bool) -> None:
        """Save on any replica that cannot train, because the usual writer may be the one that was lost."""
        if (step := self.state.step) != self._step_at_last_poll:
            if self._blocked_polls >= BLOCKED_POLLS:
                self.snapshots.set_blocked(False)
            self._step_at_last_poll = step
            self._blocked_polls = 0
        elif is_unreachable or (self._has_lost_peer and self._awaits_quorum()):
            self._blocked_polls += 1
            if self._blocked_polls == BLOCKED_POLLS:
                why = "the lighthouse is unreachable" if is_unreachable else "no quorum has formed"
                if self._savable is not _Savable.WITHHELD and self.snapshots.outlives_process:
                    action = "saving the newest snapshot"
                elif self._savable is _Savable.LIVE_STATE:
                    action = "that step is saved on SIGTERM, or when quorum_timeout expires"
                else:
                    action = "there is no snapshot to save"
                if not self._membership.group_rank:
                    _log.warning("Training is not advancing from step %d, and %s; %s", step, why, action)
                self.snapshots.set_blocked(True)


_job_of = job_of  # its name in release c66d7425
