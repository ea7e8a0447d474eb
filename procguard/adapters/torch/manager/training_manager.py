"""``TrainingManager``: the ``Manager`` that ``prepare``, Lightning and Transformers use.

It adds checkpointing, and lets a single-replica job run without a lighthouse (the coordination server).

A *snapshot* is an in-memory checkpoint. A replica *heals* by loading a peer's state. The state for a snapshot
or a heal is captured at the start of a step, so it includes changes made after ``optimizer.step()``.
"""

from __future__ import annotations

import atexit
import logging
import signal
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from functools import partial
from ipaddress import ip_address
from itertools import takewhile
from statistics import fmean
from typing import Any, cast

from procguard.adapters.torch.checkpointing.manager_state import ManagerState
from procguard.adapters.torch.checkpointing.options import STOP_SIGNALS, CheckpointOptions
from procguard.adapters.torch.checkpointing.snapshotter import CheckpointStatus, Snapshotter
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.groups.rank_values import all_gather_values
from procguard.adapters.torch.loop.driver import LoopDriver
from procguard.adapters.torch.manager.lone_membership import LoneMembership, is_alone
from procguard.adapters.torch.verification.verifying_manager import VerifyingManager
from procguard.client.departure import leave_reason
from procguard.client.membership.listener_supervisor import FailureObserver
from procguard.client.membership.membership import Membership
from procguard.client.options import ManagerOptions
from procguard.client.step.catch_up import peers_of
from procguard.client.step.machine import Round
from procguard.client.step.train_state import StateFns
from procguard.client.uncaught import install_exit_hook
from procguard.env import TrainerSettings
from procguard.errors import ProcGuardError
from procguard.exit_codes import STOPPED
from procguard.snapshots.format import Job
from procguard.snapshots.keeper import announce_directory
from procguard.wire.messages import LeaveReason, Notice, StopScope

LIGHTHOUSE_POLL_INTERVAL_S = 1.0
BLOCKED_POLLS = 3
"""A replica saves if it commits nothing for this many polls, while it lacks the lighthouse or a quorum."""
MAX_RETRIES_WITHOUT_LIGHTHOUSE = 100
"""The default ``max_retries`` without a lighthouse. Keeps a failing step from being retried forever."""
FINAL_WEIGHTS_CHECK_TIMEOUT = timedelta(seconds=30)

_log = logging.getLogger(__name__)


class TrainingManager(VerifyingManager):
    """A ``Manager`` that also takes the checkpoint arguments of ``prepare``. All ranks must create it.

    Attributes:
        own_parts: the keys of ProcGuard's own parts of the training state, such as the model's weights. The
            user's script registers all other parts.
    """

    def __init__(self, **arguments: Any) -> None:
        install_exit_hook()
        self._checkpoint_options = CheckpointOptions.pop_from(arguments)
        self._snapshots: Snapshotter | None = None
        self._checkpoint_state: ManagerState | None = None
        """None before ``start_checkpoints`` and after the final checkpoint."""
        self._can_save_live_state = True
        """Whether the final checkpoint may be written from the current training state.

        Healing clears this flag until the next commit, because a heal may fail on some of the ranks.
        """
        self._is_checkpoint_writer = True
        self._has_lost_peer = False
        """Whether a peer has failed or left since the last commit."""
        self._blocked_at, self._blocked_polls = 0, 0
        self._driver = LoopDriver(self, self._committed_step)
        self.own_parts: set[str] = set()
        self._was_main = False
        self._last_committed: Round | None = None
        if self._checkpoint_options is not None:
            announce_directory(self._checkpoint_options.checkpoint_dir)
            arguments.setdefault("stop_signals", STOP_SIGNALS)
        settings = TrainerSettings.read()
        self._runs_without_lighthouse = is_alone(
            settings, arguments.get("lighthouse_addr"), arguments["min_replica_size"]
        )
        self._is_only_replica = self._runs_without_lighthouse or settings.num_replica_groups == 1
        if self._runs_without_lighthouse:
            arguments["lighthouse_addr"] = "127.0.0.1"  # selects the loopback interface; never contacted
            arguments["replica_id"] = arguments.get("replica_id") or settings.replica_id or "0"
            arguments.setdefault("max_retries", MAX_RETRIES_WITHOUT_LIGHTHOUSE)
        elif self._checkpoint_options is not None:
            arguments.setdefault("progress_timeout", "auto")
        super().__init__(**arguments)
        if self._checkpoint_options is not None:
            self._progress.restart_after_s = self._options.timeout.total_seconds()
        self.has_peers = not self._runs_without_lighthouse
        self._is_first_replica = not settings.replica_group_id
        self.on_failure(self._on_peer_exit)

    def _join(self, options: ManagerOptions, host: str, observer: FailureObserver) -> Membership:
        self._joined_with = options
        if not self._runs_without_lighthouse:
            return super()._join(options, host, observer)
        if options.progress_timeout is not None:
            _log.warning("progress_timeout needs a lighthouse; use procguard-run --progress-timeout instead")
        ranks = RankGroup(options.group_rank, options.group_world_size)
        return cast(Membership, LoneMembership(options.job_id, options.replica_id, ranks))

    # --- the loop's position ------------------------------------------------------------------------

    @property
    def loop_state(self) -> Any:
        return self._driver.loop_state

    @loop_state.setter
    def loop_state(self, hooks: Any) -> None:
        self._driver.loop_state = hooks

    @property
    def resumed(self) -> Any:
        return self._driver.resumed

    @resumed.setter
    def resumed(self, state: Any) -> None:
        self._driver.resumed = state

    def current_step(self) -> int:
        """See ``Manager.current_step``."""
        self._driver.on_step_read()
        return super().current_step()

    def steps(self, count: int) -> Iterator[int]:
        """Like ``range(count)``, but starts at the job's current step and repeats any discarded step.

        Healing and checkpointing happen at the top of each iteration. A graceful stop ends the loop early.
        After the loop, the replicas verify that their weights match.
        """
        return self._driver.steps(count)

    @property
    def ends_with_peer(self) -> bool:
        """Whether a peer has finished training, so that ``loader.epochs()`` or ``steps()`` must end too."""
        return self._driver.ends_with_peer

    def loop_must_end(self) -> bool:
        """Return whether to end the training loop early. May exit the process (see ``exit_if_stopped``)."""
        return self._driver.must_end()

    def average(self, value: float) -> float:
        """Return the mean of a metric over all ranks of all replicas, for decisions such as early stopping.

        Call it on all ranks at the same point of the loop. If a peer fails, the result is the mean over this
        replica's ranks only.
        """
        own = float(value)
        mean = fmean(row[0] for row in self.gather_between_steps([own]) or [[own]])
        return fmean(all_gather_values(mean)) if self._joined_with.group_world_size > 1 else mean

    @property
    def is_main_process(self) -> bool:
        """Whether this process should save files and log: rank 0 of the first replica that is alive.

        It can change after any step, and stays valid after ``shutdown``.
        """
        if self._closed or self._joined_with.group_rank:
            return self._was_main
        if self._round is None:
            return self._runs_without_lighthouse or (
                self._is_first_replica and not (self._catch_up_quorum and peers_of(self._catch_up_quorum))
            )
        failed = {
            (each.replica_id, each.incarnation) for each in self.failures() if not each.left_in_good_order
        }
        # All replicas must agree on the main process. A peer that has finished training never sees a newer
        # quorum, so if there is such a peer, use the quorum of the last committed step.
        last = self._last_committed if self.ends_with_peer else None
        members = self.members() if last is None else self._members_of(last)
        ahead = takewhile(lambda each: each.replica_id != self.replica_id(), members)
        return not self._round.is_trial and all(
            (each.replica_id, each.incarnation) in failed for each in ahead
        )

    @property
    def is_shut_down(self) -> bool:
        return self._closed

    @property
    def syncs_at_start(self) -> bool:
        """Whether all replicas load one replica's state before the first commit (``init_sync``)."""
        return self._options.init_sync

    def registered_keys(self) -> list[str]:
        return list(self._state.registered)

    def script_parts(self) -> dict[str, StateFns]:
        """Return the save and load functions that the user's script has registered, by key."""
        return {key: each for key, each in self._state.registered.items() if key not in self.own_parts}

    def may_have_counter(self, epoch: int) -> bool:
        """Guess whether the script saves an epoch counter, by looking for an int within 1 of ``epoch``."""
        return self._driver.may_have_counter(epoch)

    def peer_has_finished(self, wait_s: float = 0.0) -> bool:
        """Return whether a peer has finished training at the current step. Blocks for up to ``wait_s``."""
        return self._driver.peer_has_finished(wait_s)

    def _on_peer_exit(self, notice: Notice) -> None:
        self._has_lost_peer = True
        quorum = self._round.quorum if self._round else None
        stopping = [each.replica_id for each in quorum.participants if each.stops] if quorum else []
        if notice.left_in_good_order and not notice.cause.text and notice.replica_id not in stopping:
            self._driver.on_peer_finished(notice.step)

    # --- checkpoints and steps ----------------------------------------------------------------------

    @property
    def has_checkpoints(self) -> bool:
        return self._checkpoint_options is not None

    @property
    def stops_on_sigterm(self) -> bool:
        """Whether SIGTERM requests a graceful stop with a checkpoint."""
        return self.has_checkpoints and self._stop_signals.handles(signal.SIGTERM)

    def start_checkpoints(self, state: ManagerState) -> None:
        """Resume from ``checkpoint_dir``, and save ``state`` from now on. ``prepare`` calls this."""
        assert self._checkpoint_options is not None and self._snapshots is None
        options = self._joined_with
        state.attach(self._state, options.replica_id, self._options.may_differ)
        with self.pause_progress("resume"):
            snapshots = Snapshotter(
                self._checkpoint_options,
                RankGroup(options.group_rank, options.group_world_size, self._membership.check_group),
                state.model,
                state.read,
                replica=options.replica_id,
                job=None if self._runs_without_lighthouse else _job_of(options),
                is_only_replica=self._is_only_replica,
                exits_on_restart=self.stops_on_sigterm,
            )
            try:
                snapshots.resume(state.read_saved, state.load)
            except BaseException:
                snapshots.close()
                raise
        self._snapshots, self._checkpoint_state = snapshots, state
        self._state_replaced()
        atexit.register(self._at_exit)
        if not self._runs_without_lighthouse:
            self._watch_lighthouse(was_unreachable=False)

    def _watch_lighthouse(self, *, was_unreachable: bool) -> None:
        """Poll the lighthouse, and request a checkpoint as soon as it becomes unreachable.

        Polling continues on another thread, so it works even while training waits for a quorum.
        """
        if self._snapshots is not None and self._checkpoint_state is not None:
            is_unreachable = self._membership.is_lighthouse_unreachable
            if is_unreachable and not was_unreachable and self._is_checkpoint_writer:
                self._snapshots.save_soon()
            self._save_if_blocked(self._snapshots, is_unreachable=is_unreachable)
            self._call_later(
                LIGHTHOUSE_POLL_INTERVAL_S, partial(self._watch_lighthouse, was_unreachable=is_unreachable)
            )

    def _save_if_blocked(self, snapshots: Snapshotter, *, is_unreachable: bool) -> None:
        """Save on any replica that cannot train, because the usual writer may be the one that was lost."""
        current, step = self._round, self._committed_step()
        lacks_quorum = self._has_lost_peer and current is not None and not current.formed.done()
        if step != self._blocked_at:
            if self._blocked_polls >= BLOCKED_POLLS:
                snapshots.set_blocked(False)
            self._blocked_at, self._blocked_polls = step, 0
        elif is_unreachable or lacks_quorum:
            self._blocked_polls += 1
            if self._blocked_polls == BLOCKED_POLLS:
                why = "the lighthouse is unreachable" if is_unreachable else "no quorum has formed"
                if not self._joined_with.group_rank:
                    _log.warning("Training is not advancing from step %d, and %s; saving it", step, why)
                snapshots.set_blocked(True)

    def checkpoint_status(self) -> CheckpointStatus | None:
        """Return the status of snapshots and checkpoints, or None if there is no ``checkpoint_dir``."""
        return None if self._snapshots is None else self._snapshots.status()

    def exit_if_stopped(self) -> None:
        """With ``checkpoint_dir``, write a checkpoint and exit with code 143 if a stop was requested."""
        if self._snapshots is not None and self.should_stop() and not self.ends_with_peer:
            self.shutdown(finished=False)

    def register_state_dict_fn(
        self, key: str, load_state_dict: Callable[[Any], None], state_dict: Callable[[], Any]
    ) -> None:
        """Register additional state for healing and checkpoints.

        If the job has resumed from a checkpoint, the state saved under ``key`` is loaded immediately.
        """
        self._state.register(key, load_state_dict, state_dict)
        if self._checkpoint_state is not None:
            self._checkpoint_state.load_registered(key)
        # State received from a peer is newer than the checkpoint, so load it last.
        self._state.load_pending_parts()

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        """See ``Manager.load_state_dict``."""
        super().load_state_dict(state_dict)
        self._driver.on_progress_loaded()

    def await_snapshot(self) -> None:
        """Wait until the background snapshot copy is done, so that the weights are safe to modify."""
        if self._snapshots is not None:
            self._snapshots.wait()

    def start_quorum(
        self, allow_heal: bool = True, shrink_only: bool = False, timeout: timedelta | None = None
    ) -> None:
        """See ``Manager.start_quorum``. With ``checkpoint_dir``, a requested stop exits the process here."""
        self._check_owner()
        self._driver.before_step()
        if self._snapshots is not None and self._checkpoint_state is not None:
            self.exit_if_stopped()
            if not self.steps_begun():
                self._checkpoint_state.training_begins()
            self._snapshots.step_ended(self._committed_step())
        super().start_quorum(allow_heal, shrink_only, timeout)
        self._driver.on_step_began()

    def should_commit(self, timeout: timedelta | None = None) -> bool:
        """See ``Manager.should_commit``. It also waits until the last snapshot has been copied."""
        if not self.has_voted() and self._snapshots is not None and self._checkpoint_state is not None:
            self._checkpoint_state.first_step_ended()
            self._snapshots.files.close()
        self._driver.before_commit()
        commits = super().should_commit(timeout)
        if commits:
            self._last_committed = self._round
        self._driver.on_step_ended(committed=commits)
        if self._snapshots is None or self._checkpoint_state is None:
            return commits
        if commits:
            self._has_lost_peer = False
            self._can_save_live_state, self._is_checkpoint_writer = True, self.participating_rank() == 0
        self._snapshots.vote(
            self._committed_step() if commits else None, is_writer=self._is_checkpoint_writer
        )
        if not self._runs_without_lighthouse:
            now = self._snapshots.status()
            self._membership.status.write_checkpoint_info(
                now.snapshot_age_s,
                now.checkpoint_age_s,
                now.checkpoint_step,
                now.error is not None,
                now.mirror_age_s,
            )
        return commits

    def shutdown(self, wait: bool = True, *, finished: bool | None = None) -> None:
        """Leave the job gracefully. With ``checkpoint_dir``, first write the final checkpoint.

        Args:
            wait: first let peers finish healing from this replica.
            finished: see ``Manager.shutdown``. If True, a requested stop does not raise ``SystemExit``.

        Raises:
            SystemExit: with code 143, if there is a ``checkpoint_dir`` and a stop was requested.
            CheckpointError: the final checkpoint could not be written. The replica then counts as failed.
            ReplicasDiverged: the replicas end with different weights.
        """
        if self._closed or self._in_forked_child():
            super().shutdown(wait, finished=finished)
            return
        if self.ends_with_peer and leave_reason(finished, StopScope.NONE) is LeaveReason.FINISHED:
            finished = True
        reason = leave_reason(finished, self._machine.stop.scope)
        try:
            self._end_training(is_complete=wait and reason is LeaveReason.FINISHED)
        except ProcGuardError:
            # Shut down inside this ``except`` block, so that the replica is reported as failed.
            self.shutdown(wait=False)
            raise
        if self._snapshots is None:
            super().shutdown(wait, finished=finished)
            return
        stops = self.should_stop() and reason not in (LeaveReason.FINISHED, LeaveReason.FAILED)
        if stops:
            self._snapshots.announce_stop()
        self._write_final_checkpoint(has_failed=reason is LeaveReason.FAILED, waits=True)
        super().shutdown(wait, finished=finished)
        if stops:
            raise SystemExit(STOPPED)

    def _end_training(self, *, is_complete: bool) -> None:
        if is_complete:
            self._driver.on_training_complete()
            self.verify_final_weights(min(FINAL_WEIGHTS_CHECK_TIMEOUT, self._options.timeout))
        self._driver.on_training_ended()
        self._stop_verifying()
        with suppress(ProcGuardError):
            self._was_main = (self._round is None or self._round.formed.done()) and self.is_main_process

    def finish_checkpoints(self) -> None:
        """Write the final checkpoint now, so that the caller can load other weights before ``shutdown``."""
        self.exit_if_stopped()
        self._write_final_checkpoint(has_failed=False, waits=True)

    def _at_exit(self) -> None:
        if not self._in_forked_child():
            self._write_final_checkpoint(has_failed=hasattr(sys, "last_value"), waits=False)

    def _write_final_checkpoint(self, *, has_failed: bool, waits: bool) -> None:
        snapshots = self._snapshots
        if snapshots is None or self._checkpoint_state is None:
            return
        self._checkpoint_state = None
        atexit.unregister(self._at_exit)
        try:
            with self.pause_progress("checkpoint"):
                step = self._committed_step() if self._can_save_live_state else None
                snapshots.finish(
                    step, has_failed=has_failed, wait_for_ranks=waits, is_writer=self._is_checkpoint_writer
                )
        finally:
            snapshots.close()

    def _load(self, current: Round) -> None:
        if self._snapshots is not None and current.state is not None:
            self._snapshots.wait()
            self._can_save_live_state = False
        super()._load(current)

    def _load_early(self, state: dict[str, Any]) -> None:
        self._can_save_live_state = False
        self._driver.on_caught_up()
        super()._load_early(state)


def _job_of(options: ManagerOptions) -> Job:
    settings = TrainerSettings.read()
    if (
        settings.lighthouse_file and settings.job_key
    ):  # the lighthouse can move, so its address is no identity
        return Job(f"job {options.job_id!r}", (settings.job_key,))
    places = _addresses(options.lighthouse.host)
    if any(_is_loopback(each) for each in places):
        places = {each for each in _addresses(socket.gethostname()) if not _is_loopback(each)}
    name = f"job {options.job_id!r} of the lighthouse on port {options.lighthouse.port}"
    return Job(name, tuple(sorted(places)))


def _addresses(host: str) -> set[str]:
    with suppress(OSError):
        return {host, *(str(each[4][0]) for each in socket.getaddrinfo(host, None))}
    return {host}


def _is_loopback(address: str) -> bool:
    with suppress(ValueError):
        return ip_address(address).is_loopback
    return False
