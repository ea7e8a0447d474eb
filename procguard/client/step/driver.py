"""Begins and ends the steps of one rank: ``StepMachine`` decides, and ``StepDriver`` performs the I/O.

The training loop makes these calls for each attempt at a step, which is recorded in a ``Round``::

    manager.start_quorum()
    loss.backward()              # calls ``Replica.allreduce``, which calls ``wait_quorum``
    if manager.should_commit():
        optimizer.step()

1. ``start_quorum`` usually reuses the standing quorum, and sends nothing. Otherwise it submits
   ``Formation.run`` to the *quorum thread*, which requests a quorum during the forward pass. If this replica
   is behind, that thread also fetches a peer's state into ``Round.state``.
2. If a peer fails, ``FencedAbort`` reacts on another thread. Before ``wait_quorum``, it can still save the
   step with ``_replace_standing_quorum``. After it, the collectives are aborted, and they call ``_fail``.
3. ``should_commit`` waits for the collectives, loads any fetched state, and lets the replica's ranks vote.

A replica that joins a running job first takes a detour, which is told in the section "joining a running job".

A *standing* quorum is one that the members reuse across steps. The subclasses are ``Replica``, ``Manager``
and ``TrainingManager``, each extending the previous one. ``Replica`` adds the collectives, fills
``_commit_checks`` and ``_required_settings``, and reads ``_has_voted``. ``TrainingManager`` sets
``_heal_check``, ``_wants_repeat`` and ``_leaves_as_main``.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta
from functools import partial
from typing import Any, Literal

from procguard.client.console import recovery_level
from procguard.client.departure import leave_reason
from procguard.client.group.client import VoteWait
from procguard.client.healing.device import QueuedWork
from procguard.client.healing.transport import CheckpointTransport
from procguard.client.membership.listener_supervisor import FailureObserver
from procguard.client.membership.membership import Membership
from procguard.client.progress import ManagerProgress
from procguard.client.step.abort import FencedAbort
from procguard.client.step.catch_up import peers_of, plan_rehearsal
from procguard.client.step.formation import Formation
from procguard.client.step.heal_check import HealCheck
from procguard.client.step.heal_plan import RecoveryPlan
from procguard.client.step.machine import QuorumTerms, Round, StepMachine, StepOptions
from procguard.client.step.process_group import ProcessGroup, Work, as_process_group
from procguard.client.step.recorder import StepRecorder, classify_error
from procguard.client.step.state_check import StateCheck
from procguard.client.step.stop import scope_of
from procguard.client.step.stop_handler import StopHandler, is_single_rank_cut_off
from procguard.client.step.train_state import DEFAULT_PART, Phases, TrainState
from procguard.client.step.work import ManagedWork, timeout_or_default
from procguard.errors import (
    CheckpointError,
    CollectiveAborted,
    CollectiveError,
    ProcGuardError,
    UsageError,
    without_frames,
)
from procguard.system.threads import JobRunner, JobThread
from procguard.wire.divergence import DIVERGED, StateChecksum
from procguard.wire.messages import Failure, Phase, Quorum

_log = logging.getLogger(__name__)

CLOSE_TIMEOUT_S = 5.0
VOTE_TIMEOUT_FACTOR = 2
"""The timeout of the commit vote among a replica's ranks, as a multiple of the collective timeout.

One rank may enter a collective late and then block for the full collective timeout. The other ranks wait in
the vote all that time, so the factor must exceed 1.
"""


class StepDriver:
    """Implements the ``Manager``'s step lifecycle for one rank.

    Args:
        host: the address at which peers reach this machine.
        join: registers this rank with the lighthouse, given an observer for failure notifications.
        start_worker: starts the quorum thread, given its name.
        state_check: detects divergence between this replica's state and its peers'. Default: no check.
    """

    _leaves_as_main: bool | None = None
    """Whether this process saves the model after ``shutdown``. None if no main process is elected."""

    def __init__(
        self,
        options: StepOptions,
        replica_id: str,
        host: str,
        pg: ProcessGroup | Any,
        transport: CheckpointTransport,
        load_state_dict: Callable[[Any], None] | None,
        state_dict: Callable[[], Any] | None,
        join: Callable[[FailureObserver], Membership],
        start_worker: Callable[[str], JobRunner] = JobThread,
        state_check: StateCheck | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._clock = clock
        self._options = options
        self._replica_id = replica_id
        self._logged_failure = 0, ""
        self._pid = os.getpid()
        pg = as_process_group(pg)
        self._pg = pg
        self._transport = transport
        self._state = TrainState(options.may_differ)
        self.set_state_dict_fns(load_state_dict, state_dict)
        self._state_check = state_check or StateCheck()
        self.abstains = False
        """Whether to exclude this replica's gradients, provided that enough other replicas contribute."""
        self._wants_repeat = False
        """Set by a subclass to make all replicas repeat a discarded step, to check its gradients."""
        self._heal_check: HealCheck | None = None
        """If set, it schedules the comparisons of state that verify a heal."""
        self._catch_up_quorum: Quorum | None = None
        """The quorum in which ``catch_up`` ran. Cleared when training begins."""
        self._rehearsal_quorum: Quorum | None = None
        """If set, the next step is a rehearsal (a local warm-up) with this quorum's world size and rank."""
        self._commit_checks: list[Callable[[], None]] = []
        self._required_settings: list[str] = []  # must match on all replicas, e.g. parameter shapes
        self._closed = False
        self._has_voted = False
        pg.advertise(pg.given_host or host)
        transport.advertise(host)
        abort = FencedAbort(
            replica_id, pg, transport, self._committed_step, self._call_later, self._replace_standing_quorum
        )
        self._abort = abort
        self._membership = join(abort)
        member = self._membership
        self._machine = StepMachine(options, replica_id, member.group_rank, member.group_world_size)
        timeout_s = options.timeout.total_seconds()
        # Collects each step's errors and timing, from which the lighthouse finds faulty replicas.
        self._recorder = StepRecorder(timeout_s, clock(), accepts_probes=pg.accepts_probes)
        self._phases = Phases(self._update_status)  # publishes what this rank does, for hang detection
        pg.track_waits(partial(self._phases.during, Phase.COLLECTIVE))
        self._progress = ManagerProgress(self._phases)
        self._formation = Formation(
            self._machine,
            member,
            pg,
            transport,
            abort,
            self._phases,
            self._state,
            host,
            self._state_check.report,
            self._recorder,
            self._state_check.every,
        )
        self._quorum_thread = start_worker("procguard-quorum")
        self._stop_handler = StopHandler(
            self._machine, member, self._state, self._phases, self._quorum_thread, fail_round=self._fail
        )

    def set_state_dict_fns(
        self, load_state_dict: Callable[[Any], None] | None, state_dict: Callable[[], Any] | None
    ) -> None:
        """Replace the state functions passed to the constructor. Does nothing if both are None."""
        if (load_state_dict is None) != (state_dict is None):
            raise UsageError("load_state_dict and state_dict are used together: pass both or neither")
        if load_state_dict is not None and state_dict is not None:
            self._state.register(DEFAULT_PART, load_state_dict, state_dict)

    # --- beginning a step -----------------------------------------------------------------------------

    def start_quorum(
        self, allow_heal: bool = True, shrink_only: bool = False, timeout: timedelta | None = None
    ) -> None:
        """Start a step, reusing the previous quorum if it is still valid.

        Without ``use_async_quorum``, this method blocks until the quorum has formed and this replica has
        healed. With that option, it normally returns immediately. The first collective then waits for the
        quorum, and healing completes at the end of the step. It still blocks if the training loop reported an
        error in the previous step while this replica was behind, because the stale state may be the cause.

        Some training loops set a value such as the learning rate during the step, and healing at the end of
        the step would overwrite that value. If the Manager detects such a loop, this method blocks whenever
        it requests a new quorum, so that healing completes before the step begins.

        A previous step that never reached ``should_commit`` is discarded.

        Args:
            allow_heal: transfer state to replicas that are behind.
            shrink_only: admit no new replicas.
            timeout: for this quorum. Default: the Manager's ``quorum_timeout``.
        """
        self._check_owner()
        limit = timeout_or_default(self._options.quorum_timeout, "timeout", timeout)
        last = self._machine.round
        terms = QuorumTerms(
            allow_heal, shrink_only, tuple(self._required_settings), self.abstains, self._wants_repeat
        )
        if last is not None and last.is_prestarted:
            self._enter_prestarted_round(last)
            return
        if last is not None and not last.concluded:
            self._discard(last)
        if self._rehearsal_quorum is not None:
            self._begin_rehearsal(self._rehearsal_quorum, terms, limit)
            return
        current = self._begin(terms, limit)
        if current.waits_for_quorum:
            self.finish_healing()
        self._state.cache_peer_state(None)  # free any state that was kept while joining

    def _begin(self, terms: QuorumTerms, limit: timedelta, *, will_wait: bool = False) -> Round:
        """Begin a round, and request a quorum for it unless the standing one can be reused.

        Args:
            will_wait: the caller will block until the quorum has formed, even with ``use_async_quorum``.
        """
        self._catch_up_quorum = None
        self._restore_fetched_state()  # does nothing unless this replica is joining
        machine = self._machine
        step = self._committed_step()
        if machine.steps_begun == 1 and (check := getattr(self._transport, "check", None)):
            # Fail early if the state is not serializable, rather than when a peer needs it. This check waits
            # for the second step, because optimizers create their state lazily.
            check({"user": self._state.parts()})
        state_sum = self._state_checksum(step)
        is_last_quorum_valid = self._membership.is_lease_valid() and self._abort.can_reuse(step)
        current = machine.next_round(terms, limit, is_valid=is_last_quorum_valid, state_sum=state_sum)
        current.waits_for_quorum = current.waits_for_quorum or will_wait
        # After ``disallow_state_dict_read``, the quorum thread blocks until the script declares a read safe.
        script_guards_reads = self._state.is_read_disallowed
        current.may_read_state = current.waits_for_quorum or script_guards_reads
        may_heal = terms.allow_heal and not current.can_reuse  # only a new quorum heals
        if may_heal and not current.may_read_state and self._expects_healing(current):
            # The quorum thread must not call ``state_dict`` during the forward pass, so read the state now.
            current.snapshot = self._state.snapshot()
        current.queued_cuda_work = QueuedWork()
        self._recorder.begin()
        self._membership.training_thread = threading.get_ident()
        # A replica with several ranks sends a request even if it ``can_reuse``, because they must all agree.
        if not current.standing:
            current.formed = self._request(current)
        machine.begin(current, self._clock())
        # Check the standing quorum again: its invalidation may have raced with the start of this round.
        if current.standing and not self._abort.can_reuse(step):
            self._replace_standing_quorum()
        self._phases.expect_steps(True)
        self._phases.record_progress()
        return current

    def _expects_healing(self, current: Round) -> bool:
        return current.expects_healing or self._abort.expects_healing(self._options.min_replica_size)

    def _request(self, current: Round) -> Future[None]:
        self._abort.begin_round()  # failures no longer abort the previous quorum
        return self._quorum_thread.submit(partial(self._formation.run, current))

    def _state_checksum(self, step: int) -> StateChecksum | None:
        """Return the checksum of this rank's state if the replicas compare theirs at ``step``, or None.

        They do so for two reasons: periodically (``_state_check``), and after a heal (``_heal_check``).
        """
        if self._heal_check is not None and self._heal_check.has_failed:
            # The state still differs after a second heal. This value informs the peers, and ends the job.
            return DIVERGED
        after_heal = None if self._heal_check is None else self._heal_check.comparison(step)
        if after_heal is None and not self._state_check.is_due(step):
            return None
        if is_single_rank_cut_off(self._membership) and not self._formation.compares_directly:
            return None  # the comparison would pause training until the lighthouse is back
        if after_heal is not None and not self._committed_without_peers():
            return self._state_check.checksum(
                self._state.parts(), heals=after_heal.heal_on_mismatch, healed_at=after_heal.healed_at
            )
        return self._state_check.checksum_if_due(step, self._state.parts)

    def _committed_without_peers(self) -> bool:
        last = self._machine.round
        return last is not None and last.has_committed and self._plan().replica_world_size == 1

    # --- during a step --------------------------------------------------------------------------------

    def wait_quorum(self) -> None:
        """Block until this step's quorum has formed.

        Raises:
            QuorumTimeout: no quorum formed in time. The message names what was missing.
            LighthouseRejected: another process joined with this replica's ID.
            UsageError: another thread shut down this Manager.
        """
        current = self._last_round("wait_quorum")
        if current.has_awaited_quorum:
            return
        formed = current.pin_quorum()
        if not current.standing:
            if not formed.done():
                with self._phases.during(Phase.QUORUM):
                    formed.result()
            formed.result()
        current.has_awaited_quorum = True

    def finish_healing(self) -> None:
        """Wait for the quorum and, if this replica is behind, load a peer's state now.

        With ``use_async_quorum`` the state is otherwise loaded in ``should_commit``. Do not call this between
        a forward pass and its backward pass.
        """
        self.wait_quorum()
        self._load(self._current_round("finish_healing"))

    def current_step(self) -> int:
        """Return the number of committed steps. Never blocks.

        On a replica that is behind, the result jumps to the peers' step count once ``wait_quorum`` or a
        collective has obtained the step's quorum.
        """
        current = self._machine.round
        if current is not None and current.behind and current.has_awaited_quorum and not current.concluded:
            return self._plan().step
        return self._committed_step()

    def _replace_standing_quorum(self) -> bool:
        """Request a new quorum in place of the standing quorum. Return whether a request was sent."""
        current = self._round
        if current is None:
            return False
        # A request for a hung training loop would make the peers wait for it in a second collective. The
        # loop sends the request itself if it continues.
        is_stalled = self._machine.is_stalled(self._recorder.idle_s(self._clock()))
        is_replaced = current.replace_quorum(self._request, postpone=is_stalled)
        return is_replaced and not is_stalled

    def report_error(self, error: Exception) -> None:
        """Prevent this step from committing, and abort its collectives. Thread-safe.

        If ``error`` is a ``CollectiveError`` from an earlier quorum, this method does nothing.

        A replica that keeps reporting errors while its peers report none is quarantined. A
        ``CollectiveError`` does not count toward quarantine.
        """
        current = self._round
        if current is None:
            return
        current_id = current.quorum.quorum_id.packed if current.quorum else None
        if isinstance(error, CollectiveError) and error.quorum_id != current_id:
            return
        self._fail(current, error, from_training_loop=True)

    def _fail(
        self, current: Round, error: Exception, *, from_training_loop: bool = False, is_routine: bool = False
    ) -> None:
        """Prevent the round from committing, and abort its quorum so that peers stop waiting."""
        if self._in_forked_child() or current.concluded:
            return
        self._recorder.fail(classify_error(error, from_training_loop=from_training_loop), error)
        if not current.fail(error):
            return
        is_quarantined = current.quorum and current.quorum.directive and current.quorum.directive.quarantine
        failure = self._committed_step(), str(error) or repr(error)
        is_repeat = failure == self._logged_failure
        self._logged_failure = failure
        _log.log(
            recovery_level(None if is_quarantined or is_routine or is_repeat else error),
            "Step %d will not commit: %s",
            *failure,
        )
        if current.quorum is not None and not isinstance(error, CollectiveAborted):
            # A collective can time out while a peer is still downloading this replica's state. Keep the
            # transfer running in that case, or a slow transfer could never finish.
            is_serving_state = (
                isinstance(error, CollectiveError)
                and current.has_awaited_quorum
                and bool(current.plan and current.plan.destinations)
            )
            self._abort.abort_quorum(
                current.quorum.quorum_id,
                f"error in step {self._committed_step()}",
                keep_transfers=is_serving_state,
            )

    # --- ending a step --------------------------------------------------------------------------------

    def should_commit(self, timeout: timedelta | None = None) -> bool:
        """End the step and return whether to apply the optimizer.

        A step commits if its collectives succeeded and enough replicas participated. Otherwise, discard the
        gradients.

        A healing replica loads its peer's state here. If loading fails, the replica resets its step count to
        0 and retries in a later step, preferring a different peer.

        Args:
            timeout: for each collective still in flight. Default: the Manager's ``timeout``.

        Raises:
            QuorumTimeout: no quorum formed in time.
            CheckpointError: loading a peer's state failed repeatedly.
            UsageError: a check found a bug in the training loop, such as gradients that were not averaged.
            ProcGuardError: more than ``max_retries`` consecutive steps failed.
            ReplicaGroupLost: another rank of this replica exited or did not vote. Exit this process too.
            ReplicaQuarantined: this replica kept failing in quarantine. Exit, and replace its node.
        """
        current = self._current_round("should_commit")
        self._has_voted = True
        limit = timeout_or_default(self._options.timeout, "timeout", timeout)
        for work in tuple(current.pending):
            work.wait(timeout)
        if not current.has_awaited_quorum:
            self.wait_quorum()
        if current.is_rehearsal:
            self._end_rehearsal(current)
            return False
        self._verify(current)
        if not current.standing:  # healing happens only in a newly formed quorum
            self._load(current)
            self._record_heals(current)
            with self._phases.during(Phase.HEAL):
                # Peers download the live tensors, so their transfers must end before the optimizer step.
                self._transport.disallow_checkpoint()
        assert current.quorum is not None
        if current.error is not None and self._plan().destinations:
            self._transport.abort()  # unblock the peers that are waiting to heal from this replica
        if current.is_trial:  # a step that a quarantined replica runs alone, to show whether it works again
            current.fail(ProcGuardError("this replica is quarantined"))
        machine = self._machine
        commits = machine.vote(current)
        # A replica with several ranks commits only if all of them can.
        if machine.is_grouped:
            vote_s = VOTE_TIMEOUT_FACTOR * max(limit, self._options.timeout).total_seconds()
            wait = VoteWait(current.timeout.total_seconds(), self._recorder.local_error, machine.step_s)
            with self._phases.during(Phase.COLLECTIVE):
                commits = self._membership.vote(current.number, commits, vote_s, wait)
        machine.finish(current, commits, self._clock())
        if commits:
            self._state.commit(current.quorum.quorum_id.packed, len(machine.contributors(current)))
            self._progress.step(self._committed_step())
        else:
            self._state.fail()
        is_last = self._stop_handler.on_step_end(current.quorum)
        self._record(current)
        if not (commits or is_last):
            machine.check_retries(current, self._state.progress.commit_failures)
        return commits

    def _verify(self, current: Round) -> None:
        """Run the checks that precede a commit, and then the backend's barrier if it has one.

        An aborted NCCL kernel can look successful to its peers. The barrier confirms that all replicas have
        completed the same collectives. This backend must want it (``confirms_steps``), and the backends of
        all members must support it (``checks_steps``). The first step with a joining replica has it
        too, because one that runs fewer collectives would commit alone, and its peers would heal from it.
        """
        try:
            for check in self._commit_checks:
                check()
        except UsageError as error:
            self._fail(current, UsageError(str(error)))
            raise
        if not (current.has_reduced and self._formation.checks_steps):
            return
        if not self._pg.confirms_steps and (
            current.standing or not current.admits_a_replica(self.current_step())
        ):
            return
        if self._plan().replica_world_size > 1 and current.error is None:
            try:
                with self._phases.during(Phase.COLLECTIVE):
                    if (barrier := self._start_barrier(current)) is not None:
                        barrier.wait(self._options.timeout)
            except CollectiveError as error:
                self._fail(current, without_frames(error))

    def _start_barrier(self, current: Round) -> Work | None:
        return self._pg.confirm(self.current_step())

    def _load(self, current: Round) -> None:
        """Load the fetched state, if any. If that fails, the replica stays behind and its peers continue."""
        state, current.state = current.state, None
        if state is None:
            return
        # Loading now would overwrite a value that the loop has set for this step, such as the learning rate.
        if name := self._state.find_scalar_set_since(current.snapshot):
            _log.info("The training loop assigned %r during the step; healing before the next step", name)
            self._machine.require_blocking_heal()
            return
        try:
            with self._phases.during(Phase.HEAL):
                self._state.load(state)
        except CheckpointError as error:
            if not self._machine.record_load(current, succeeded=False):
                raise
            _log.warning("%s; trying again, from another source if there is one", error, exc_info=True)
        else:
            self._machine.record_load(current, succeeded=True)
            _log.info("Healed: this replica is at step %d", self._committed_step())

    def _record_heals(self, current: Round) -> None:
        """Report the quorum's heals to ``_heal_check``. Standing quorums and trials have no heals."""
        check = self._heal_check
        quorum = current.quorum
        if not (check and quorum and current.plan):
            return
        is_standing = quorum.formation > 0
        if not (is_standing or quorum.is_trial):
            check.observe(quorum, current.plan, has_healed=current.has_healed)

    def _record(self, current: Round) -> None:
        """Finish the round's step report and health metrics for the lighthouse."""
        quorum = current.quorum
        recorder = self._recorder
        batch = None
        update_stats = False
        if current.has_committed:
            update_stats = self._plan().replica_rank in self._machine.contributors(current)
        elif quorum is not None and (index := self._machine.batch_index(current)) is not None:
            # Name the failed batch, so that the lighthouse can tell bad data from a faulty replica.
            batch = self._state.progress.batches + index
            # Trials never commit, but the lighthouse needs their metrics to readmit the replica.
            update_stats = current.is_trial
        self._phases.record_progress()
        recorder.end(
            quorum.quorum_id.packed if quorum else 0,
            batch,
            update_stats=update_stats,
            has_healed=current.has_healed,
        )
        # Skip the health metrics if the lighthouse is too old to use them.
        if quorum is not None and quorum.directive is not None:
            self._membership.update_vitals(recorder.compute_us, recorder.nonfinite_steps)

    def _discard(self, last: Round) -> None:
        """End a step that never reached ``should_commit``."""
        if last.is_rehearsal:
            last.conclude()
            return
        with self._phases.during(Phase.QUORUM):
            error = last.formed.exception()
        if error is None and last.error is None:
            self._recorder.fail(Failure.LOCAL, ProcGuardError("a step that never reached should_commit"))
        if last.quorum is not None:  # abort, because peers may be blocked in the discarded step's collectives
            self._abort.abort_quorum(last.quorum.quorum_id, "the training loop started another step")
            for work in last.pending:
                # Waiting on aborted work does not block, and runs its buffer cleanup callback.
                if isinstance(work, ManagedWork):
                    work.wait()
        if error is None:
            self._transport.disallow_checkpoint()
            self._record_heals(last)
        last.conclude()
        self._state.fail()
        if last.quorum is not None:
            self._stop_handler.on_step_end(last.quorum)
        self._record(last)

    # --- joining a running job ------------------------------------------------------------------------
    #
    # The peers are at step 100, and must not wait while this replica compiles its model.
    #
    # 1. ``catch_up`` loads the state of step 100, so that the script's setup sees it, and keeps that state.
    # 2. The first ``start_quorum`` calls ``_begin_rehearsal``. The step runs locally, and compiles the model.
    # 3. Its ``should_commit`` calls ``_end_rehearsal``, which restores step 100 and *prestarts* the first
    #    real round. The peers have reached step 130, so this replica loads that state, and keeps it instead.
    # 4. The script finishes its iteration, and may change the state again, as with ``scheduler.step()``.
    # 5. The second ``start_quorum`` calls ``_enter_prestarted_round``, which restores step 130.

    def catch_up(self) -> bool:
        """Load a running job's state from a peer before the first step. Return whether a state was loaded.

        Call this method once, on all ranks. ``prepare`` calls it automatically. Any changes that the script
        makes to the loaded state before the first real step are discarded.

        The peers pause only for the state transfer. They then keep training while this replica runs a
        *rehearsal*: a local step that absorbs startup costs such as compilation, and does not commit. If the
        peers are too few to train on their own, this replica skips the rehearsal.
        """
        self._check_owner()
        machine = self._machine
        member = self._membership
        is_first = not machine.steps_begun and self._catch_up_quorum is None
        if not (is_first and self._formation.supports_observers and member.can_prefetch_state):
            return False
        current = Round(QuorumTerms(settings=tuple(self._required_settings)), self._options.quorum_timeout)
        current.queued_cuda_work = QueuedWork()
        with self._phases.during(Phase.QUORUM):
            self._quorum_thread.submit(partial(self._formation.observe, current)).result()
            quorum = current.quorum
            self._catch_up_quorum = quorum
            if quorum is None or not peers_of(quorum):
                return False
            # Either all ranks of the replica load the state, or none does.
            has_state = member.vote(
                current.number, current.state is not None, current.timeout.total_seconds()
            )
        can_peers_train = len(peers_of(quorum)) >= self._options.min_replica_size
        # After a failed fetch, the end of the rehearsal heals this replica before its first real step.
        if can_peers_train or not has_state:
            self._rehearse_next_step(quorum)
        if has_state:
            with self._phases.during(Phase.HEAL):
                self._load_early(current.state)
            _log.info("Caught up with the job at step %d", self._committed_step())
        return has_state

    def _load_early(self, state: dict[str, Any]) -> None:
        self._state.load_early(state)
        self._state_replaced()

    def _rehearse_next_step(self, job_quorum: Quorum) -> None:
        self._rehearsal_quorum = job_quorum

    def _begin_rehearsal(self, job_quorum: Quorum, terms: QuorumTerms, limit: timedelta) -> None:
        quorum, plan = plan_rehearsal(job_quorum, self._replica_id, self._committed_step())
        self._recorder.begin()
        self._machine.begin(self._machine.rehearsal_round(terms, limit, quorum, plan), self._clock())
        self._phases.record_progress()

    def _end_rehearsal(self, rehearsal: Round) -> None:
        """Begin the first real round ahead of its ``start_quorum`` call, and heal in it."""
        rehearsal.conclude()
        self._rehearsal_quorum = None
        self._record(rehearsal)
        current = self._begin(
            rehearsal.terms._replace(abstains=self.abstains), rehearsal.timeout, will_wait=True
        )
        self.wait_quorum()
        if current.behind:
            self._state.cache_peer_state(current.state)
        self.finish_healing()
        current.is_prestarted = True

    def _enter_prestarted_round(self, current: Round) -> None:
        current.is_prestarted = False
        self._restore_fetched_state(prestarted=current)
        self._state.cache_peer_state(None)

    def _restore_fetched_state(self, prestarted: Round | None = None) -> None:
        """Undo the script's changes by loading the kept state again. An error fails ``prestarted``."""
        try:
            self._state.reload()
        except CheckpointError as error:
            _log.warning("%s; healing in the next quorum", error)
            self._state.cache_peer_state(None)
            if prestarted is not None:
                prestarted.behind = True
                self._fail(prestarted, without_frames(error))

    def _state_replaced(self) -> None:
        """Record that the state was loaded outside a step, for example from a checkpoint."""
        self._machine.state_replaced()
        self._phases.record_progress()
        if self._heal_check is not None:
            self._heal_check.state_loaded()

    # --- stopping -------------------------------------------------------------------------------------

    def request_stop(self, scope: Literal["group", "job"] = "group", reason: str = "") -> None:
        """Request a graceful stop; see ``should_stop``. Safe in any thread or signal handler.

        Args:
            scope: "group" stops all ranks of this replica, and "job" stops all replicas.
            reason: shown in the logs.
        """
        self._stop_handler.request(scope_of(scope), reason)

    def should_stop(self) -> bool:
        """Return whether to stop training. If so, save a checkpoint and call ``shutdown``.

        After ``request_stop``, all affected ranks see True after the same step. The exception is a replica
        that is stuck waiting for a quorum or a peer: it stops independently, with the state of its last
        committed step.
        """
        return self._machine.stop.is_agreed

    def shutdown(self, wait: bool = True, *, finished: bool | None = None) -> None:
        """Leave the job gracefully, so that the other replicas continue without waiting for this one.

        Args:
            wait: let transfers that heal other replicas finish first.
            finished: whether training is complete. See ``Manager.shutdown``.
        """
        if self._closed or self._in_forked_child():
            return
        self._closed = True
        self._progress.close()
        reason = leave_reason(finished, self._machine.stop.scope)
        self._membership.leave(self._committed_step(), reason, self._leaves_as_main)
        self._pg.shutdown()  # unblocks the quorum thread if it is in configure()
        self._transport.shutdown(wait=wait)
        self._quorum_thread.close(CLOSE_TIMEOUT_S)

    @property
    def is_shut_down(self) -> bool:
        """Whether ``shutdown`` was called."""
        return self._closed

    # --- internals ----------------------------------------------------------------------------------

    @property
    def _round(self) -> Round | None:
        return self._machine.round

    def _committed_step(self) -> int:
        return self._state.progress.step

    def _plan(self) -> RecoveryPlan:
        current = self._machine.round
        assert current is not None and current.plan is not None
        return current.plan

    def _in_forked_child(self) -> bool:
        """Return whether the caller is a fork of the process that created the Manager.

        A forked child must not take the locks that it inherited, or update its parent's status.
        """
        return os.getpid() != self._pid

    def _check_owner(self) -> None:
        if os.getpid() != self._pid:
            raise UsageError(
                f"this Manager belongs to process {self._pid}; a forked child, such as a data loader, "
                "cannot use it"
            )
        if self._closed:
            raise UsageError("this Manager is shut down")
        self._membership.check_group()

    def _last_round(self, caller: str) -> Round:
        """Return the latest round, which may have ended. Raises before the first step."""
        self._check_owner()
        if (current := self._machine.round) is None:
            raise UsageError(f"{caller} needs a quorum: call start_quorum first")
        return current

    def _current_round(self, caller: str) -> Round:
        """Return the round in progress. Raises outside a step."""
        current = self._last_round(caller)
        if current.concluded or current.is_prestarted:
            raise UsageError(f"{caller} was called outside a step: call start_quorum first")
        return current

    def _call_later(self, delay_s: float, call: Callable[[], None]) -> None:
        self._membership.call_later(delay_s, call)

    def _update_status(self, phase: Phase, progress: int) -> None:
        step = self._state.progress.step
        self._membership.update_status(phase=phase, progress=progress, step=step)
        self._recorder.enter_phase(phase, self._clock())
        self._progress.enter(phase)
