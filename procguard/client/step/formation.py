"""Sets up each training step: requests a quorum, configures the process group, and sends or fetches state.

An *observer* is a new replica that fetches the state during its startup, in a *transfer quorum*, which runs
no training step (see ``catch_up``).

``StepDriver`` submits ``Formation.run`` for each *round* (one attempt at a step) that needs a request. A
*standing quorum* is reused across steps. A replica that is behind *heals* by fetching a peer's state.

``machine.Round`` documents the fields of a round. A quorum is *broken* if it loses a member or is aborted
before its use. ``FencedAbort.install`` makes a quorum the one that failures abort, and ``begin_round`` undoes
that.

A ``RecoveryPlan`` is this replica's role in a quorum: it heals from ``source``, and serves its state to
``destinations``. A round has a ``state_sum`` if the replicas compare their states in it, and ``compares_in``
is the standing quorum in which they can do so. A quorum's ``directive`` has the lighthouse's instructions.
"""

from __future__ import annotations

import logging
import secrets
import threading
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

from procguard.client.console import recovery_level
from procguard.client.healing.stream import Encoded, encode
from procguard.client.healing.transport import CheckpointTransport
from procguard.client.membership.membership import Membership
from procguard.client.step.abort import FencedAbort
from procguard.client.step.catch_up import observers_of, plan_transfer
from procguard.client.step.description import (
    Description,
    all_check_steps,
    all_compare,
    difference,
    quorum_secret,
    state_notes,
)
from procguard.client.step.heal_plan import DEFERRED, RecoveryPlan
from procguard.client.step.heal_transfer import fetch_state
from procguard.client.step.machine import Round, StepMachine
from procguard.client.step.process_group import ProcessGroup
from procguard.client.step.recorder import StepRecorder, classify_error
from procguard.client.step.restart import check_restart
from procguard.client.step.stop import STOP_POLL_S
from procguard.client.step.train_state import Phases, TrainState
from procguard.errors import (
    CheckpointError,
    CollectiveAborted,
    CollectiveError,
    CollectiveTimeout,
    DeviceConflict,
    QuorumAbandoned,
    QuorumTimeout,
    ReplicaQuarantined,
    UnsupportedState,
    UsageError,
)
from procguard.wire.divergence import DIVERGED, all_weigh, append_checksum
from procguard.wire.messages import (
    BROKEN_QUORUM_MULTIPLIER,
    Divergence,
    Failure,
    Participant,
    Phase,
    Quorum,
    Rank,
    StopScope,
)

_log = logging.getLogger(__name__)

STALL_FRACTION = 0.5
"""How long a state transfer may stall, as a fraction of the collective timeout.

While a replica heals, its peers wait for it in a collective. A stalled transfer must fail well before that
collective times out, so that the step can still finish without the healing replica's gradients.
"""
OBSERVER_STALL_TIMEOUT = timedelta(seconds=10)
"""How long a transfer to an observer may stall. It is short because training pauses during the transfer."""


class Formation:
    """Forms quorums for one rank. Runs on the background quorum thread.

    Args:
        host: the address at which peers reach this machine.
        on_divergence: called for each quorum with the replicas whose state checksums differ, or None.
        check_state_every: the number of steps between periodic state comparisons, or 0 for none.
    """

    def __init__(
        self,
        machine: StepMachine,
        membership: Membership,
        pg: ProcessGroup,
        transport: CheckpointTransport,
        abort: FencedAbort,
        phases: Phases,
        state: TrainState,
        host: str,
        on_divergence: Callable[[Divergence | None], None] = lambda divergence: None,
        recorder: StepRecorder | None = None,
        check_state_every: int = 0,
    ) -> None:
        self._recorder = recorder or StepRecorder(0.0, 0.0, accepts_probes=False)
        self._quarantine_reason = ""
        """Why this replica is quarantined as faulty, or "" if it is not."""
        if hasattr(transport, "on_progress"):
            transport.on_progress = phases.record_progress
        self._machine = machine
        self._options = machine.options
        self._membership = membership
        self._pg = pg
        self._transport = transport
        self._abort = abort
        self._phases = phases
        self._state = state
        self._host = host
        self._on_divergence = on_divergence
        self._check_state_every = check_state_every
        self._authenticates = self._options.authenticates and pg.supports_authentication
        self._nonce = ""
        self.checks_steps = False
        """Whether every member's backend can verify that all members of a collective are at the same step."""
        self.compares_directly = False
        """Whether every member's backend can compare state checksums, and does so at the same steps."""
        self._request_count = 0
        self._last_checked_quorum: Quorum | None = None
        self._configured_quorum_id = 0
        self._rank = membership.group_rank
        self.supports_observers = hasattr(transport, "await_transfers")
        self._is_in_transfer = False
        # A state transfer to an observer must not hang on a failed peer. ``FencedAbort`` covers only regular
        # quorums, so this callback aborts such a transfer whenever a peer fails.
        if self.supports_observers:
            abort.on_failure(lambda notice: transport.abort() if self._is_in_transfer else None)

    def description(
        self,
        lines: Sequence[str],
        *,
        abstains: bool = False,
        wants_repeat: bool = False,
        has_checksum: bool = False,
    ) -> bytes:
        """Encode a summary of this replica's model, data and settings as a ``Description`` for its peers.

        Set ``abstains`` if this replica will contribute no gradients to the step.
        """
        every = self._check_state_every if self._pg.compares_checksums else None
        lines = [
            *lines,
            *state_notes(every, is_outvoted=self._machine.is_outvoted, has_checksum=has_checksum),
        ]
        return Description(lines, self._pg.checks_steps, self._nonce, abstains, wants_repeat).encode()

    def run(self, current: Round) -> None:
        """Form the quorum of this round.

        Raises errors that another step cannot fix, such as a quorum timeout, ``JobFinished`` or
        ``ReplicaQuarantined``.
        """
        self._compare_states(current)
        if self._abort.was_aborted(self._configured_quorum_id) and not self._state.progress.commit_failures:
            current.broken_quorums = 1  # after an abort, make the lighthouse assign a new quorum ID
        while True:
            try:
                quorum = self._request_for_step(current)
            except QuorumAbandoned as error:
                self._stop_without_quorum(current, error)
                return
            if self._is_quarantined(quorum):
                self._machine.adopt_trial(current, quorum)
                return
            if quorum is not self._last_checked_quorum:  # validate a standing quorum once, not in every round
                check_restart(quorum)
                self._last_checked_quorum = quorum
            if not self._abort.install(quorum):
                _log.info("A member of quorum %s failed or left; requesting a new quorum", quorum.quorum_id)
            else:
                plan = self._plan(current, quorum)
                if self._configure(current, quorum, plan):
                    break
            self._abort.begin_round()
            # If this rank cannot retry alone, its round has now failed, and still needs a quorum for the
            # vote.
            if not self._machine.on_broken_quorum(current, quorum):
                self._machine.adopt(current, quorum, self._plan(current, quorum))
                return
        self._adopt_and_heal(current, quorum, plan)

    def _adopt_and_heal(self, current: Round, quorum: Quorum, plan: RecoveryPlan) -> None:
        """Use ``quorum`` for the round, and send or fetch the state as ``plan`` requires."""
        self._machine.adopt(current, quorum, plan)
        self._on_divergence(plan.divergence)
        # If the round failed while its quorum was still forming, abort that quorum now.
        if current.error is not None:
            self._abort.abort_quorum(quorum.quorum_id, str(current.error))
        elif current.terms.allow_heal:
            try:
                self._serve_state(current, plan)
                self._heal(current, quorum, plan)
            except Exception as error:  # a failing state_dict() must not leave the peers waiting
                self._abort.abort_quorum(quorum.quorum_id, f"its state cannot be shared: {error}")
                raise
        if not current.behind:
            current.snapshot = None  # the snapshot may hold copies of tensors

    def observe(self, current: Round) -> None:
        """Join as an observer and fetch the training state into ``current``, unless asked to stop first."""
        request = self._participant(current)
        request = request._replace(report=self._recorder.report._replace(observes=True))
        try:
            current.quorum = self._membership.quorum(request, current.timeout.total_seconds())
        except QuorumAbandoned as error:
            self._machine.stop.request(StopScope(error.stops), error.reason)
        else:
            self._transfer(current, current.quorum)

    def _compare_states(self, current: Round) -> None:
        """Compare state checksums directly with the same rank of a standing quorum's other members.

        A quorum request gives up the standing quorum, so a request during a lighthouse outage pauses
        training. The members therefore request a quorum only if their checksums differ. That quorum
        determines who has diverged and who heals.
        """
        quorum = current.compares_in
        state_sum = current.state_sum
        step = self._state.progress.step
        if quorum is None or state_sum is None or not self.compares_directly:
            return
        # Only a quorum tells the peers that this replica has diverged permanently or has loaded a checkpoint.
        if state_sum == DIVERGED or state_sum.healed_at == step:
            return
        # Install the quorum for the duration of the wait, so that a peer's failure aborts it.
        if not self._abort.install(quorum):
            return
        # The weighted checksum is the stronger one, but earlier releases compute only the plain one.
        checksum = state_sum.sums[0]
        if state_sum.weighted is not None and all_weigh(quorum.participants):
            checksum = state_sum.weighted
        try:
            is_equal = len(quorum.participants) == 1 or self._has_peers_checksum(quorum, step, checksum)
            is_confirmed = is_equal and self._abort.can_reuse(step) and self._membership.is_lease_valid()
            current.can_reuse = is_confirmed and current.can_reuse_if_equal
        finally:
            self._abort.begin_round()

    def _has_peers_checksum(self, quorum: Quorum, step: int, checksum: int) -> bool:
        done = threading.Event()
        self._membership.call_later(STOP_POLL_S, partial(self._watch_stop, quorum, done))
        try:
            with self._phases.during(Phase.COLLECTIVE):
                return self._pg.compare_checksums(checksum, step, self._options.timeout)
        except CollectiveError as error:
            _log.info("The state comparison failed; requesting a new quorum: %s", error)
            self._abort.abort_quorum(quorum.quorum_id, "a state comparison failed")
            return False
        finally:
            done.set()

    def _watch_stop(self, quorum: Quorum, done: threading.Event) -> None:
        """End the wait for a late peer if a stop is requested. Runs on the failure-handling thread."""
        if done.is_set():
            return
        if self._machine.stop.requested.scope:
            self._abort.abort_quorum(quorum.quorum_id, "stop requested while waiting for a peer")
        else:
            self._membership.call_later(STOP_POLL_S, partial(self._watch_stop, quorum, done))

    def _request_for_step(self, current: Round) -> Quorum:
        """Request a quorum for training, and serve any transfer quorums that arrive first."""
        while observers_of(quorum := self._request(current)):
            current.can_reuse = False
            self._transfer(current, quorum)
        return quorum

    def _transfer(self, current: Round, quorum: Quorum) -> None:
        """Send or fetch the state in a transfer quorum. If this fails, the observer heals in a later step."""
        transfer = plan_transfer(quorum, self._membership.replica_id, self._rank)
        if transfer is None:
            return
        transport: Any = self._transport
        plan = transfer.plan
        stall = min(OBSERVER_STALL_TIMEOUT, self._options.timeout * STALL_FRACTION)
        self._is_in_transfer = True
        try:
            with self._phases.during(Phase.HEAL):
                if plan.destinations and current.terms.allow_heal:
                    self._serve_state(current, plan)
                    transport.await_transfers(len(plan.destinations), stall)
                self._heal(current, transfer.quorum, plan)
        finally:
            self._is_in_transfer = False
            transport.abort()

    def _is_quarantined(self, quorum: Quorum) -> bool:
        """Return whether the lighthouse has isolated this replica as faulty. Raises if it must exit."""
        reason = quorum.directive.quarantine if quorum.directive else ""
        if quorum.directive is not None and quorum.directive.must_exit:
            raise ReplicaQuarantined(
                f"replica {self._membership.replica_id} was quarantined and kept failing its probes: "
                f"{reason}. Check this node, and restart the replica on another one"
            )
        if reason and not self._quarantine_reason:
            _log.log(
                recovery_level(),
                "This replica is quarantined: %s. Its steps do not commit until it recovers",
                reason,
            )
        elif self._quarantine_reason and not reason:
            _log.log(recovery_level(), "This replica was readmitted")
            self._recorder.nonfinite_steps = 0
            self._membership.update_vitals(self._recorder.compute_us, 0)
        self._quarantine_reason = reason
        return bool(reason)

    def _plan(self, current: Round, quorum: Quorum) -> RecoveryPlan:
        return self._machine.plan(
            current, quorum, (self._state.progress.step, self._state.progress.committed_in)
        )

    def _stop_without_quorum(self, current: Round, error: QuorumAbandoned) -> None:
        _log.info("%s", error)
        current.fail(error)
        # Record the stop request. If it came from an operator, this rank may not know about it yet.
        self._machine.stop.request(StopScope(error.stops), error.reason)
        # If all live replicas are waiting and this one receives failure notifications, it knows the
        # survivors, which can then agree on the one that saves.
        knows_peers = error.all_wait and self._membership.can_reuse_quorum
        self._machine.adopt_placeholder(
            current, self._participant(current), self._abort.failures() if knows_peers else None
        )

    def _request(self, current: Round) -> Quorum:
        timeout_s = current.timeout.total_seconds()
        can_reuse = current.can_reuse and not current.broken_quorums
        # The checksums were equal, so keep the standing quorum. Several ranks must first agree on that.
        if can_reuse and current.compares_in is not None and not self._machine.is_grouped:
            current.number = self._request_count
            return current.compares_in
        self._request_count += 1
        current.number = self._request_count
        # ``quorum_secret`` derives the key of the quorum's collectives from the members' nonces.
        self._nonce = secrets.token_hex(16) if self._authenticates else ""
        for _ in range(self._options.quorum_retries):
            try:
                return self._membership.quorum(self._participant(current), timeout_s, can_reuse=can_reuse)
            except QuorumTimeout as error:
                _log.warning("%s; retrying", error)
        return self._membership.quorum(self._participant(current), timeout_s, can_reuse=can_reuse)

    def _participant(self, current: Round) -> Participant:
        """Build this rank's quorum request."""
        progress = self._state.progress
        stops, stop_reason = self._machine.stop.requested
        metadata = self._transport.metadata()
        # After a heal, the replicas compare checksums of their states, and a mismatch requires another heal.
        # Healing is impossible in a standing quorum. An older lighthouse cannot read the checksums and could
        # grant a standing quorum despite a mismatch, so request single-step quorums during the comparison.
        verifies = current.state_sum is not None and current.state_sum.healed_at is not None
        terms = current.terms
        data = self.description(
            terms.settings,
            abstains=terms.abstains,
            wants_repeat=terms.wants_repeat,
            has_checksum=current.state_sum is not None,
        )
        return Participant(
            replica_id=self._membership.replica_id,
            incarnation=self._membership.incarnation,
            round=current.number,
            step=progress.step,
            committed_in=progress.committed_in,
            world_size=self._membership.group_world_size,
            address=self._host,
            shrink_only=current.terms.shrink_only,
            # Two counters share this field. Any nonzero value makes the lighthouse assign a new quorum ID.
            commit_failures=progress.commit_failures + current.broken_quorums * BROKEN_QUORUM_MULTIPLIER,
            data=append_checksum(data, current.state_sum),
            # ``DEFERRED`` tells the peers that this rank can neither send nor fetch the state in this step.
            ranks=(Rank(self._pg.handle(), DEFERRED if current.defers_healing else metadata),),
            can_stand=self._membership.can_reuse_quorum
            and current.allows_standing_quorum
            and not (verifies or terms.abstains or terms.wants_repeat),
            stops=stops,
            stop_reason=stop_reason,
            report=self._recorder.report._replace(serves_observers=self.supports_observers),
        )

    def _configure(self, current: Round, quorum: Quorum, plan: RecoveryPlan) -> bool:
        """Configure the process group. Return False if the quorum was aborted meanwhile.

        Other failures return True. They fail the round, which keeps this quorum and does not commit.
        """
        quorum_id = quorum.quorum_id.packed
        if quorum_id != self._configured_quorum_id and self._descriptions_match(current, quorum, plan):
            handles = [participant.ranks[self._rank].handle for participant in quorum.participants]
            if self._authenticates:
                secret = quorum_secret(quorum, self._rank)
                self._pg.authenticate(secret)
                if not secret:
                    _log.warning("Collectives are not authenticated: a replica runs an older ProcGuard")
            try:
                self._pg.configure(handles, plan.replica_rank, quorum_id, self._options.timeout)
            except CollectiveAborted as error:
                _log.info("%s; requesting a new quorum", error)
                return False
            except CollectiveError as error:
                # ``DeviceConflict`` means that two replicas were assigned the same GPU, which NCCL does not
                # support. The replica that is behind exits, so that the up-to-date replica can train.
                if isinstance(error, DeviceConflict) and plan.is_behind:
                    raise UsageError(str(error)) from None
                self._failed_to_connect(current, quorum, error)
            else:
                self._configured_quorum_id = quorum_id
                self.checks_steps = all_check_steps(quorum)
                self.compares_directly = all_compare(quorum)
        return True

    def _failed_to_connect(self, current: Round, quorum: Quorum, error: CollectiveError) -> None:
        ranks = sorted({*error.silent_ranks}) if isinstance(error, CollectiveTimeout) else []
        silent = [quorum.participants[rank].replica_id for rank in ranks]
        self._recorder.fail(classify_error(error, from_training_loop=False), error, silent)
        if current.fail(error):
            _log.log(recovery_level(error), "Step %d will not commit: %s", self._state.progress.step, error)

    def _descriptions_match(self, current: Round, quorum: Quorum, plan: RecoveryPlan) -> bool:
        """Return whether all replicas have the same model, data and settings.

        Raises ``UsageError`` if this replica is the one that differs from the up-to-date replicas. If a peer
        differs, the step is discarded, because a collective with mismatched sizes can crash Gloo.
        """
        reference = quorum.participants[plan.up_to_date[0]]
        ours = quorum.participants[plan.replica_rank]
        if found := difference(ours, reference):
            raise UsageError(f"{found}; start all replicas with the same model, data and settings")
        for participant in quorum.participants:
            if found := difference(participant, reference):
                current.fail(CollectiveError(found, quorum.quorum_id.packed))
                return False
        return True

    def _serve_state(self, current: Round, plan: RecoveryPlan) -> None:
        if not plan.destinations:
            return
        stall = self._options.timeout * STALL_FRACTION
        try:
            with current.queued_cuda_work.wait_and_use_side_stream():
                state = self._state.save(stall.total_seconds(), current.snapshot)
                self._transport.send_checkpoint(list(plan.destinations), plan.step, state, stall)
        except UnsupportedState:
            raise
        except CheckpointError as error:
            _log.warning("No state was served: %s", error)

    def _heal(self, current: Round, quorum: Quorum, plan: RecoveryPlan) -> None:
        if plan.source is None:
            return
        source = quorum.participants[plan.source]
        current.state = None  # an earlier fetch is outdated, and would double the memory
        self._state.cache_peer_state(None)
        try:
            with self._phases.during(Phase.HEAL):
                stall = self._options.timeout * STALL_FRACTION
                read_own = partial(self._own_state, current, stall)
                current.state = fetch_state(self._transport, quorum, plan, self._rank, stall, read_own)
        except CheckpointError as error:
            _log.warning("Healing from %s failed; retrying in the next step: %s", source.replica_id, error)
            if current.error is None and not self._abort.was_aborted(quorum.quorum_id.packed):
                self._recorder.fail(Failure.HEAL, error)
        else:
            _log.info("Fetched the state of step %d from %s", plan.step, source.replica_id)

    def _own_state(self, current: Round, timeout: timedelta) -> Encoded | None:
        """Return this rank's state, so that the heal can skip equal arrays, such as frozen weights."""
        try:
            with current.queued_cuda_work.wait_and_use_side_stream():
                return encode(self._state.save(timeout.total_seconds(), current.snapshot))
        except Exception as error:  # noqa: BLE001 - the script's setup may be incomplete
            _log.info("Fetching the whole state, because this replica's cannot be read yet: %r", error)
            return None
