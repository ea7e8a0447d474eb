"""``TrainingManager``: the ``Manager`` behind ``prepare`` and the framework integrations.

The base class (``client.manager``) forms quorums, commits steps, and *heals*: it loads a peer's state into a
replica that is behind. This class adds four helpers, and passes the events of a run to them:

1. ``prepare`` calls ``start_checkpoints``, ``verify_heals`` and ``start_gradient_checks``.
2. ``start_quorum`` begins a step. ``LoopDriver`` first undoes the effects of a discarded step, and
   ``ManagerCheckpoints`` takes a snapshot, which thus includes changes made after ``optimizer.step()``.
3. ``should_commit`` ends the step. ``GradientChecker`` has it repeated if its gradients are doubtful.
4. ``shutdown`` has ``Verifier`` compare the replicas' weights, writes the final checkpoint, and leaves the
   job.

These members come from the base class:

- ``_round``: the latest attempt at a step, or None before the first. Its ``formed`` future completes with the
  quorum. A *trial* is a round that commits nothing, such as the test of a quarantined replica.
- ``_state``: the counters and the registered state. ``_state_check`` compares its checksum among the
  replicas.
- ``_machine.is_grouped``: whether the replica has several ranks.
- ``confirms_steps``: whether all replicas meet at a barrier before each commit.

``loop_of(self)`` is the state that this class shares with the loader, model and optimizer wrappers. In
contrast, ``self.loop_state`` rolls back the schedulers and scalers that the script steps itself.
``DiscoveredState`` sets that attribute, and ``ReplicaBuilder`` sets ``resumed``.
"""

from __future__ import annotations

import logging
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from statistics import fmean
from typing import Any, cast

import numpy as np
import torch
from torch import nn

from procguard.adapters.torch.checkpointing.settings import ScriptSettings
from procguard.adapters.torch.checkpointing.status import CheckpointStatus
from procguard.adapters.torch.groups.group import TorchProcessGroup
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.groups.rank_values import all_gather_values
from procguard.adapters.torch.model import held_tensors
from procguard.adapters.torch.replicas.loop.driver import LoopDriver, LoopState
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.adapters.torch.replicas.manager.manager_checkpoints import ManagerCheckpoints
from procguard.adapters.torch.replicas.manager.manager_state import ManagerState
from procguard.adapters.torch.replicas.manager.model_attributes import ATTRIBUTES_PART, ModelAttributes
from procguard.adapters.torch.replicas.manager.script_state import with_plain_values
from procguard.adapters.torch.replicas.repeats.checker import DISCARDS_MAX, GradientChecker
from procguard.adapters.torch.replicas.verification.verifier import Verifier
from procguard.adapters.torch.state.model import ModelState
from procguard.client.departure import leave_reason
from procguard.client.manager import Manager
from procguard.client.membership.listener_supervisor import FailureObserver
from procguard.client.membership.lone_membership import LoneMembership, is_alone
from procguard.client.membership.membership import Membership
from procguard.client.options import ManagerOptions
from procguard.client.step.catch_up import peers_of
from procguard.client.step.heal_check import HealCheck
from procguard.client.step.machine import Round
from procguard.client.step.train_state import StateFns
from procguard.client.uncaught import install_exit_hook
from procguard.client.writer_election import WriterElection
from procguard.env import TrainerSettings
from procguard.errors import CollectiveError, LighthouseUnreachable, ProcGuardError, QuorumTimeout, UsageError
from procguard.exit_codes import STOPPED
from procguard.snapshots.keeper import announce_directory
from procguard.snapshots.options import STOP_SIGNALS, CheckpointOptions
from procguard.transport.zmq.keys import MemberKeys
from procguard.wire.divergence import DIVERGED
from procguard.wire.messages import LeaveReason, Notice, StopScope

MAX_RETRIES_WITHOUT_LIGHTHOUSE = 100
"""Without a lighthouse there is no quarantine, so this limit ends a replica whose steps keep failing."""
FINAL_WEIGHTS_CHECK_TIMEOUT = timedelta(seconds=30)

_log = logging.getLogger(__name__)


class TrainingManager(Manager):
    """A ``Manager`` that also takes the checkpoint arguments of ``prepare``. All ranks must create it.

    Attributes:
        has_peers: False if the job has one replica and no lighthouse.
        own_parts: the keys of the registered state that is ProcGuard's, not the script's.
        resumed: the ``ResumedState`` between a resume and the end of the first step, or None.
        settings: the script's settings, which a resume compares with those of the checkpoint.
    """

    def __init__(self, **arguments: Any) -> None:
        install_exit_hook()
        self._checkpoint_options = CheckpointOptions.pop_from(arguments)
        self._checkpoints: ManagerCheckpoints | None = None
        self._verifier: Verifier | None = None
        self._checker: GradientChecker | None = None
        self._driver = LoopDriver(self, lambda: self._state)
        loop_of(self).sum_at_commit = self._sum_at_commit
        self.loop_state: LoopState | None = None
        self.resumed: Any = None
        self.own_parts: set[str] = set()
        self.settings = ScriptSettings()
        self._is_main_after_shutdown = False
        self._last_committed: Round | None = None
        self._secured_round: Round | None = None
        self._attributes: ModelAttributes | None = None
        if self._checkpoint_options is not None:
            announce_directory(self._checkpoint_options.checkpoint_dir)
            arguments.setdefault("stop_signals", STOP_SIGNALS)
        settings = TrainerSettings.read()
        address = arguments.get("lighthouse_addr")
        min_size = arguments["min_replica_size"]
        self.has_peers = not is_alone(settings, address, min_size)
        if not self.has_peers:
            arguments["lighthouse_addr"] = "127.0.0.1"  # selects the loopback interface; never contacted
            arguments["replica_id"] = arguments.get("replica_id") or settings.replica_id or "0"
            arguments.setdefault("max_retries", MAX_RETRIES_WITHOUT_LIGHTHOUSE)
        elif self._checkpoint_options is not None:
            arguments.setdefault("progress_timeout", "auto")
        super().__init__(**arguments)
        loop_of(self).order_states = self._state.order_states
        if self._checkpoint_options is not None:
            # The launcher uses this as its hang timeout for a replica that its peers have left behind.
            self._progress.restart_after_s = self._options.timeout.total_seconds()
        self._is_first_replica = not settings.replica_group_id
        self.on_failure(self._on_peer_exit)

    def _choose_keys(self, options: ManagerOptions, checkpoint_dir: str = "") -> MemberKeys | None:
        if not self.has_peers:
            return options.keys
        checkpoints = self._checkpoint_options
        return super()._choose_keys(options, str(checkpoints.checkpoint_dir) if checkpoints else "")

    def _join(self, options: ManagerOptions, host: str, observer: FailureObserver) -> Membership:
        self._joined_with = options
        if self.has_peers:
            return super()._join(options, host, observer)
        if options.progress_timeout is not None:
            _log.warning("progress_timeout needs a lighthouse; use procguard-run --progress-timeout instead")
        ranks = RankGroup(options.group_rank, options.group_world_size)
        return cast(Membership, LoneMembership(options.job_id, options.replica_id, ranks))

    # --- the loop's position ------------------------------------------------------------------------

    def current_step(self) -> int:
        """See ``Manager.current_step``."""
        # A script that reads the step probably continues there after a restart, instead of counting from 0.
        loop_of(self).guesses.on_read("current_step")
        return super().current_step()

    def steps(self, count: int) -> Iterator[int]:
        """Like ``range(count)``, but starts at the job's current step and repeats any discarded step.

        Healing and checkpointing happen at the top of each iteration. A graceful stop ends the loop early.
        After the loop, the replicas verify that their weights match.
        """
        return self._driver.steps(count)

    def skip_batches(self, count: int, *, is_fixed: bool) -> None:
        """Advance the data position between steps, on all ranks. ``is_fixed`` is for a fixed global batch."""
        state = self._state
        if is_fixed:
            state.share_offset += count
        else:
            state.progress = state.progress._replace(batches=state.progress.batches + count)

    @property
    def ends_with_peer(self) -> bool:
        """Whether a peer has finished training, so that ``loader.epochs()`` or ``steps()`` must end too."""
        return self._driver.ends_with_peer

    def loop_must_end(self) -> bool:
        """Return whether to end the training loop early. May exit the process (see ``exit_if_stopped``)."""
        return self._driver.must_end()

    @property
    def is_main_process(self) -> bool:
        """Whether this process should save files and log: rank 0 of the first replica that is alive.

        It can change after any step, and stays valid after ``shutdown``.
        """
        if self._closed or self._joined_with.group_rank:
            return self._is_main_after_shutdown
        if self._round is None:
            # A restarted first replica must not claim the role while a running peer has it.
            # ``_catch_up_quorum`` shows which replicas were training when ``prepare`` ran.
            has_running_peers = self._catch_up_quorum and peers_of(self._catch_up_quorum)
            return not self.has_peers or (self._is_first_replica and not has_running_peers)
        # A peer that has finished training never sees a newer quorum, but all replicas must agree.
        last = self._last_committed if self.ends_with_peer else None
        election = WriterElection(self, members=self._members_of(last) if last else ())
        return not self._round.is_trial and election.is_first_alive()

    @property
    def syncs_at_start(self) -> bool:
        """Whether all replicas load one replica's state before the first commit (``init_sync``)."""
        return self._options.init_sync

    def registered_keys(self) -> list[str]:
        return list(self._state.registered)

    def script_parts(self) -> dict[str, StateFns]:
        """Return the save and load functions that the user's script has registered, by key."""
        return {
            key: registered for key, registered in self._state.registered.items() if key not in self.own_parts
        }

    def may_have_counter(self, epoch: int) -> bool:
        """Guess whether the script saves an epoch counter, by looking for an int within 1 of ``epoch``."""
        return self._driver.may_have_counter(epoch)

    def peer_has_finished(self, wait_s: float = 0.0) -> bool:
        """Return whether a peer has finished training at the current step. Blocks for up to ``wait_s``."""
        return self._driver.peer_has_finished(wait_s)

    def _on_peer_exit(self, notice: Notice) -> None:
        """Notify the loop if a peer has exited because it finished training."""
        quorum = self._round.quorum if self._round else None
        stopping = (
            [participant.replica_id for participant in quorum.participants if participant.stops]
            if quorum
            else []
        )
        # The ranks of a replica receive a notification at different times, so they could not end together.
        if notice.has_finished and notice.replica_id not in stopping and not self._machine.is_grouped:
            self._driver.on_peer_finished(notice.step)

    # --- exchanges and checks between steps ---------------------------------------------------------

    def average(self, value: float) -> float:
        """Return the mean of a metric over all ranks of all replicas, for decisions such as early stopping.

        Call it on all ranks at the same point of the loop. If a peer fails, the result is the mean over this
        replica's ranks only.
        """
        own = float(value)
        mean = fmean(row[0] for row in self.gather_between_steps([own]) or [[own]])
        return fmean(all_gather_values(mean)) if self._machine.is_grouped else mean

    def gather_between_steps(self, values: Sequence[float]) -> list[list[float]] | None:
        """All-gather ``values`` from the same rank of each replica of the last step, one row per replica.

        Returns None before the first step, after a step that did not commit, or if a peer fails.
        """
        current = self._round
        if current is None or current.formed.exception() is not None or current.plan is None:
            return None
        rows = torch.zeros(current.plan.replica_world_size, len(values), dtype=torch.float64, device="cpu")
        rows[current.plan.replica_rank] = rows.new_tensor(values)
        reduced = self._all_reduce("sum", None, rows)
        return None if reduced is None else reduced.tolist()

    def _all_reduce(self, op: str, timeout: timedelta | None, values: torch.Tensor) -> torch.Tensor | None:
        if self._pg.device_type != "cpu":
            values = values.to(loop_of(self).device)
        return values.cpu() if self.reduce_between_steps(values, op, timeout) else None

    def _sum_at_commit(self, values: Sequence[float]) -> Any:
        """Return an array that holds the sums over all replicas once this step has committed.

        The commit barrier carries them, which spares a collective and a GPU sync. Call it once per step.
        Returns None if this step has no such barrier.
        """
        current = self._formed_round()
        if current.is_trial or not (self._has_own_barrier and self.confirms_steps):
            return None
        weight = 1.0 if self.is_participating() else 0.0
        current.totals = np.array(values, np.float64) * weight
        current.has_reduced = True
        return current.totals

    @property
    def _has_own_barrier(self) -> bool:
        """Whether the process group uses ProcGuard's commit barrier, which can also carry sums."""
        return getattr(self._pg.confirm, "__func__", None) is TorchProcessGroup.confirm

    def _start_barrier(self, current: Round) -> Any:
        if not self._has_own_barrier:
            return super()._start_barrier(current)
        pg = cast(TorchProcessGroup, self._pg)
        return pg._confirm_and_sum(self.current_step(), current.totals, self._options.timeout)

    def verify_heals(
        self,
        model: nn.Module,
        optimizers: Sequence[Any],
        essential: Sequence[str],
        epoch: Callable[[], int] | None,
    ) -> None:
        """Enable the divergence checks after each heal or resume, and at the end of training.

        A replica that diverges after a heal heals again. If it diverges a second time, all replicas raise
        ``ReplicasDiverged``.

        Args:
            essential: dotted paths of the state that must not differ. Other differences only log a warning.
            epoch: returns the number of completed epochs.
        """
        self._stop_verifying()
        if self.has_peers:
            check = HealCheck(epoch)
            self._heal_check = check
            covers = self._state_check.covers
            self._verifier = Verifier(self, self._state, covers, check, model, optimizers, essential)
            if self._committed_step():
                check.state_loaded()

    def verify_final_weights(self, timeout: timedelta | None = None) -> None:
        """Raise ``ReplicasDiverged`` on all replicas if their trained parameters differ beyond rounding.

        Runs at most once per step, and automatically after ``loader.epochs()``, ``steps()`` and ``shutdown``.
        """
        if self._saving:
            self._saving.state.loop_ended()
        if self._verifier is not None:
            current = self._round if self._last_committed and not self.should_stop() else None
            discard = self._saving.discard_state if self._saving else lambda: None
            try:
                self._verifier.verify_final_weights(
                    current, partial(self._all_reduce, "max", timeout), discard
                )
            except ProcGuardError:
                self._secure_state()
                raise

    def start_gradient_checks(self, model: nn.Module, outliers: bool | None, audit_every: int | None) -> None:
        """Apply ``check_outliers`` and ``audit_every``. ``prepare`` calls this once the model is wrapped.

        With ``outliers=None``, a job with checkpoints looks for outliers, but repeats a step only for one
        that no data can explain. True, or ``audit_every``, repeats the others too.
        """
        retries = self._options.max_retries
        # The checks discard up to ``DISCARDS_MAX`` attempts at a step, which must not exhaust
        # ``max_retries``.
        may_discard = not self.use_async_quorum and (retries is None or retries >= 2 * DISCARDS_MAX)
        if audit_every and not may_discard:
            raise UsageError(
                f"audit_every={audit_every} repeats steps; remove use_async_quorum=True, and any max_retries "
                f"below {2 * DISCARDS_MAX}"
            )
        if self.on_nonfinite == "ignore":
            if outliers or audit_every:
                raise UsageError(
                    "check_outliers and audit_every use the pass over the gradients that "
                    "on_nonfinite='ignore' turns off; pass on_nonfinite='warn' or 'exclude'"
                )
            return
        finds_outliers = self.has_checkpoints if outliers is None else outliers
        if finds_outliers or audit_every:
            ranks = self._joined_with.group_rank, self._joined_with.group_world_size
            self._checker = GradientChecker(
                self,
                self._recorder,
                self._state,
                model,
                ranks,
                finds_outliers=finds_outliers,
                repeats_all=bool(outliers or audit_every),
                audit_every=audit_every,
                may_discard=may_discard,
                on_outlier=self._checkpoints.outliers.add if self._checkpoints else lambda step: None,
                max_retries=retries,
            )

    def batch_number(self) -> int | None:
        """See ``Manager.batch_number``. When a step is repeated, it may be the one that a peer had."""
        repeated = None if self._checker is None else self._checker.batch_number
        return super().batch_number() if repeated is None else repeated

    def _stop_verifying(self) -> None:
        if self._verifier is not None:
            self._verifier.close()
            self._verifier = None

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
        assert self._checkpoint_options is not None and self._checkpoints is None
        state.attach(self._state, self.replica_id(), self._options.may_differ)
        self._checkpoints = ManagerCheckpoints(
            self,
            self._membership,
            self._joined_with,
            self._checkpoint_options,
            state,
            self._awaits_quorum,
            # An asynchronous quorum can also fail in the backward pass, where the state cannot be read.
            before_failed_exit=self._secure_state,
        )
        self._state_replaced()

    @property
    def _saving(self) -> ManagerCheckpoints | None:
        """The checkpoints, or None if there are none or the final one has been written."""
        return self._checkpoints if self._checkpoints and self._checkpoints.is_open else None

    def _awaits_quorum(self) -> bool:
        return (current := self._round) is not None and not current.formed.done()

    def _secure_state(self) -> None:
        """After an error that ends the training, save an intact state, and retract a diverged one."""
        current = self._round
        if self._saving is None or current is None or current is self._secured_round:
            return
        is_intact = self._verifier.is_state_intact if self._verifier else None
        if is_intact is False:
            self._secured_round = current
            self._saving.discard_state()
        # ``distrust_state`` clears ``committed_in``.
        elif (
            (is_intact or _has_failed_for_lack_of_peers(current))
            and self._last_committed
            and self._state.progress.committed_in
        ):
            self._secured_round = current
            self._driver.on_training_ended()
            self._saving.save_intact_state()

    def checkpoint_status(self) -> CheckpointStatus | None:
        """Return the status of snapshots and checkpoints, or None if there is no ``checkpoint_dir``."""
        return self._checkpoints.snapshots.status() if self._checkpoints else None

    def exit_if_stopped(self) -> None:
        """With ``checkpoint_dir``, write a checkpoint and exit with code 143 if a stop was requested."""
        if self._checkpoints and self.should_stop() and not self.ends_with_peer:
            self.shutdown(finished=False)

    def register_state_dict_fn(
        self, key: str, load_state_dict: Callable[[Any], None], state_dict: Callable[[], Any]
    ) -> None:
        """Register additional state for healing and checkpoints.

        If the job has resumed from a checkpoint, the state saved under ``key`` is loaded immediately.
        """
        load, save = held_tensors.functions_for(load_state_dict, state_dict)
        self.register_plain_part(key, *with_plain_values(load, save))

    def register_plain_part(
        self, key: str, load_state_dict: Callable[[Any], None], state_dict: Callable[[], Any]
    ) -> None:
        """Register state that has nothing for ``with_plain_values`` to convert, to spare a pass per step."""
        self._state.register(key, load_state_dict, state_dict)
        if self._saving:
            self._saving.state.load_registered(key)
        # State received from a peer is newer than the checkpoint, so load it last.
        self._state.load_pending_parts()

    def _register_attributes(self, model: ModelState, optimizers: Sequence[Any]) -> None:
        """Include the attributes that training changes in heals and checkpoints."""
        position = loop_of(self).position
        self._attributes = ModelAttributes(
            model,
            optimizers,
            self.replica_id() if self.has_peers else "",
            lambda: position.is_in_epoch,
            is_read_during_steps=self.use_async_quorum,
        )
        self.register_plain_part(ATTRIBUTES_PART, self._attributes.load, self._attributes.save)
        self.exclude_from_state_check([ATTRIBUTES_PART])  # like buffers, they may differ between replicas

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        """See ``Manager.load_state_dict``."""
        super().load_state_dict(state_dict)
        self.resumed = None
        loop_of(self).guesses.on_load()
        if self.loop_state is not None:
            self.loop_state.state_replaced()

    def await_snapshot(self) -> None:
        """Wait until the background snapshot copy is done, so that the weights are safe to modify."""
        if self._checkpoints:
            self._checkpoints.snapshots.wait()

    def start_quorum(
        self, allow_heal: bool = True, shrink_only: bool = False, timeout: timedelta | None = None
    ) -> None:
        """See ``Manager.start_quorum``. With ``checkpoint_dir``, a requested stop exits the process here."""
        self._check_owner()
        # The script has left the previous step without ``should_commit``.
        if self.is_in_step():
            loop_of(self).models.on_discard()
        self._driver.before_step()
        if self._attributes is not None:
            self._attributes.step_begins()
        if saving := self._saving:
            saving.before_step()
        try:
            super().start_quorum(allow_heal, shrink_only, timeout)
        except ProcGuardError:
            self._secure_state()
            raise
        if self._checker is not None and self._round is not None:
            # The quorum request above has carried this flag to the peers.
            self._wants_repeat = False
            self._checker.on_step_began(self._round, self._committed_step())
        if self.loop_state is not None:
            self.loop_state.step_began()

    def finish_healing(self) -> None:
        """See ``Manager.finish_healing``."""
        try:
            super().finish_healing()
        except ProcGuardError:
            self._secure_state()
            raise

    def should_commit(self, timeout: timedelta | None = None) -> bool:
        """See ``Manager.should_commit``. It also waits until the last snapshot has been copied."""
        if saving := self._saving:
            saving.before_commit()
        self._driver.before_commit()
        try:
            commits = super().should_commit(timeout)
        except ProcGuardError:
            self._secure_state()
            raise
        if commits:
            self._last_committed = self._round
        else:
            loop_of(self).models.on_discard()
        if self._checker is not None:
            self._checker.on_step_ended(committed=commits)
            self._wants_repeat = self._checker.wants_repeat
        self._driver.on_step_ended(committed=commits)
        if self._attributes is not None:
            self._attributes.step_ended()
        if saving := self._saving:
            saving.on_step_ended(
                committed=commits,
                # Rank 0 of the election writes. A replica is *outvoted* if its state differs from the
                # majority's.
                is_writer=commits and not WriterElection(self).rank,
                is_outvoted=self._machine.is_outvoted,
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
        # Without ``finished``, ``leave_reason`` goes by the exception in flight and the stop request. The
        # driver requests a stop when a peer finishes. That is a completion, so first ask without the stop.
        if self.ends_with_peer and leave_reason(finished, StopScope.NONE) is LeaveReason.FINISHED:
            finished = True
        reason = leave_reason(finished, self._machine.stop.scope)
        try:
            self._end_training(is_complete=wait and reason is LeaveReason.FINISHED)
        except ProcGuardError:
            # Inside this block, ``leave_reason`` sees the error, so the second call skips the final checks
            # and reports the replica as failed.
            self.shutdown(wait=False)
            raise
        is_unfinished = reason not in (LeaveReason.FINISHED, LeaveReason.FAILED)
        exits_as_stopped = bool(self._checkpoints) and self.should_stop() and is_unfinished
        self._write_final_checkpoint(reason, announces_stop=exits_as_stopped)
        if exits_as_stopped:
            with suppress(SystemExit):  # from the script's own signal handler
                super().shutdown(wait, finished=finished)
            raise SystemExit(STOPPED)
        super().shutdown(wait, finished=finished)
        if self._checkpoints and reason is not LeaveReason.FAILED:
            self._checkpoints.ctrl_c.raise_if_pending()

    def _end_training(self, *, is_complete: bool) -> None:
        """Run the final checks, and decide whether this is the main process while that is still known."""
        if is_complete:
            loop_of(self).end_updates()
            self.verify_final_weights(min(FINAL_WEIGHTS_CHECK_TIMEOUT, self._options.timeout))
            if self._saving and not self._joined_with.group_rank:
                self._saving.state.report_replaced_weights()
        self._driver.on_training_ended()
        self._stop_verifying()
        with suppress(ProcGuardError):
            # ``is_main_process`` needs the quorum's members, so it would block while a quorum is pending.
            self._is_main_after_shutdown = not self._awaits_quorum() and self.is_main_process
            # The lighthouse receives ``_leaves_as_main``, where None means that no election took place. A
            # framework's own choice (``record_final_writer``) takes precedence.
            if self._leaves_as_main is None and (self._is_main_after_shutdown or not self._awaits_quorum()):
                self._leaves_as_main = self._is_main_after_shutdown

    def _write_final_checkpoint(self, reason: LeaveReason, *, announces_stop: bool) -> None:
        """Write the checkpoint, if the job has any. If that fails, leave the job as failed, and raise."""
        if not self._checkpoints:
            return
        if announces_stop:
            self._checkpoints.snapshots.announce_stop()
        try:
            self._checkpoints.finish(
                has_failed=reason is LeaveReason.FAILED, is_complete=reason is LeaveReason.FINISHED
            )
        except ProcGuardError:
            super().shutdown(wait=False)
            raise

    def record_final_writer(self, is_elected: bool) -> None:
        """Record a framework's own choice of the replica that saves the final model."""
        self._leaves_as_main = is_elected

    def finish_checkpoints(self) -> None:
        """Write the final checkpoint now, so that the caller can load other weights before ``shutdown``."""
        self.exit_if_stopped()
        if self._checkpoints:
            self._checkpoints.finish(is_complete=True)
            self._checkpoints.ctrl_c.raise_if_pending()

    def _load(self, current: Round) -> None:
        """Load the state that a peer has sent in this round, if any."""
        if (
            self._saving
            and current.state_sum not in (None, DIVERGED)
            and current.plan
            and not current.has_healed
        ):
            last = self._last_committed
            last_writer = self._members_of(last)[0].replica_id if last else None
            self._saving.on_states_compared(current.plan.divergence, last_writer)
        if self._checkpoints and current.state is not None:
            self._checkpoints.before_heal()
        if self._verifier is not None:
            self._verifier.before_load(current)
        super()._load(current)

    def _load_early(self, state: dict[str, Any]) -> None:
        """Load the state that a joining replica has fetched from a peer before its first step."""
        if self._checkpoints:
            self._checkpoints.before_heal()
        self.resumed = None
        super()._load_early(state)


def _has_failed_for_lack_of_peers(current: Round) -> bool:
    """Return whether a round's quorum or collectives have failed, which says nothing against the state."""
    request_error = current.formed.exception() if current.formed.done() else None
    if request_error is not None:
        return isinstance(request_error, (QuorumTimeout, LighthouseUnreachable))
    return isinstance(current.error, CollectiveError)
