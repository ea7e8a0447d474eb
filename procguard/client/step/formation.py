"""Sets up a step that needs a quorum request, on the background quorum thread.

Replicas A and B are at step 50, and C has just restarted. On each of their ranks, ``StepDriver`` submits
``Formation.run`` with a ``Round``, the record of one attempt at a step. ``run`` then calls:

1. ``_request``, which sends this rank's step and addresses, and blocks until the quorum {A, B, C} has formed.
2. ``FencedAbort.install``, after which the failure of a member aborts that quorum.
3. ``_plan``, in which all members derive the same roles from the quorum: C heals from A.
4. ``_configure``, which connects the process group.
5. ``_adopt_and_heal``, which stores the quorum in the round. A serves its state, and C fetches it.

If B fails before the process group is connected, the quorum is *broken*, and ``run`` starts over. A *standing
quorum* is one that later steps reuse without a request to the lighthouse.

The round always needs a quorum, because the script queries its rank and calls ``should_commit``. If this
replica cannot train with its peers, the round therefore gets a stand-in, and does not commit.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Sequence
from datetime import timedelta
from enum import Enum, auto

from procguard.client.console import recovery_level
from procguard.client.healing.transport import CheckpointTransport
from procguard.client.membership.membership import Membership
from procguard.client.step.abort import FencedAbort
from procguard.client.step.catch_up import observers_of
from procguard.client.step.description import (
    Description,
    all_check_steps,
    all_compare,
    difference,
    quorum_secret,
    size_difference,
    state_notes,
)
from procguard.client.step.direct_comparison import DirectComparison
from procguard.client.step.heal_plan import DEFERRED, RecoveryPlan
from procguard.client.step.machine import Round, StepMachine
from procguard.client.step.process_group import ProcessGroup
from procguard.client.step.recorder import StepRecorder, classify_error
from procguard.client.step.restart import check_restart
from procguard.client.step.seniority import Seniority
from procguard.client.step.state_exchange import StateExchange
from procguard.client.step.train_state import Phases, TrainState
from procguard.errors import (
    CollectiveAborted,
    CollectiveError,
    CollectiveTimeout,
    DeviceConflict,
    QuorumAbandoned,
    QuorumTimeout,
    ReplicaQuarantined,
    UsageError,
)
from procguard.wire.divergence import append_checksum
from procguard.wire.messages import BROKEN_QUORUM_MULTIPLIER, Divergence, Participant, Quorum, Rank, StopScope

_log = logging.getLogger(__name__)

STALL_FRACTION = 0.5
"""How long a state transfer may stall, as a fraction of the collective timeout.

While a replica heals, its peers wait for it in a collective. A stalled transfer must fail well before that
collective times out, so that the step can still finish without the healing replica's gradients.
"""
OBSERVER_STALL_TIMEOUT = timedelta(seconds=10)
"""How long a transfer to a starting replica may stall. It is short because training pauses meanwhile."""


class _Connection(Enum):
    """The result of configuring the process group for a quorum."""

    READY = auto()
    FAILED = auto()
    """The round has failed. It keeps the quorum, and does not commit."""
    ABORTED = auto()
    """The quorum broke meanwhile. The round may still succeed with another one."""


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
        self._failed_connections = 0
        """How often in a row the process group has failed to connect to peers."""
        self._rank = membership.group_rank
        self._comparison = DirectComparison(machine, membership, pg, abort, phases)
        stall_timeout = self._options.timeout * STALL_FRACTION
        self._exchange = StateExchange(
            membership,
            transport,
            abort,
            phases,
            state,
            self._recorder,
            stall_timeout=stall_timeout,
            observer_stall_timeout=min(OBSERVER_STALL_TIMEOUT, stall_timeout),
        )
        self.supports_observers = self._exchange.supports_observers

    def run(self, current: Round) -> None:
        """Form the quorum of this round.

        Raises errors that another step cannot fix, such as a quorum timeout, ``JobFinished`` or
        ``ReplicaQuarantined``.
        """
        # If a comparison of states is due in a standing quorum, equal states let the members keep it.
        if current.compares_in is not None and current.state_sum is not None and self.compares_directly:
            step = self._state.progress.step
            is_equal = self._comparison.confirms(current.compares_in, step, current.state_sum)
            current.can_reuse = is_equal and current.can_reuse_if_equal
        if self._abort.was_aborted(self._configured_quorum_id) and not self._state.progress.commit_failures:
            # An aborted process group needs a new quorum ID, and there is no failed step to bring that about.
            current.broken_quorums = 1
        while True:
            try:
                quorum = self._request_for_step(current)
            except QuorumAbandoned as error:
                self._stop_without_quorum(current, error)
                return
            if self._is_quarantined(quorum):
                self._machine.adopt_trial(current, quorum)  # run the step alone, as a test of this replica
                return
            if quorum is not self._last_checked_quorum:  # validate a standing quorum once, not in every round
                check_restart(quorum)
                self._last_checked_quorum = quorum
            if self._abort.install(quorum):
                plan = self._plan(current, quorum)
                if self._configure(current, quorum, plan) is not _Connection.ABORTED:
                    self._adopt_and_heal(current, quorum, plan)  # the normal exit
                    return
            else:
                _log.info("A member of quorum %s failed or left; requesting a new quorum", quorum.quorum_id)
            self._abort.begin_round()  # undoes ``install``
            may_retry = self._machine.on_broken_quorum(current, quorum)
            if not may_retry:
                # One of several ranks cannot retry alone, for example. The broken quorum is the stand-in.
                self._machine.adopt(current, quorum, self._plan(current, quorum))
                return

    def observe(self, current: Round) -> None:
        """Fetch the job's state into ``current`` during this replica's startup, unless asked to stop first.

        The replica joins one quorum as an *observer*, which takes no step. See ``StepDriver.catch_up``.
        """
        request = self._participant(current)
        request = request._replace(report=self._recorder.report._replace(observes=True))
        try:
            current.quorum = self._membership.quorum(request, current.timeout.total_seconds())
        except QuorumAbandoned as error:
            self._machine.stop.request(StopScope(error.stops), error.reason)
        else:
            self._exchange.transfer(current, current.quorum)

    # --- requesting -----------------------------------------------------------------------------------

    def _request_for_step(self, current: Round) -> Quorum:
        """Request a quorum for training, and first serve any starting replica that calls ``observe``."""
        while observers_of(quorum := self._request(current)):
            current.can_reuse = False
            self._exchange.transfer(current, quorum)
        return quorum

    def _request(self, current: Round) -> Quorum:
        timeout_s = current.timeout.total_seconds()
        can_reuse = current.can_reuse and not current.broken_quorums
        # The states were equal, so a single rank keeps the standing quorum. Several ranks must agree on any
        # reuse, so they send a request with ``can_reuse``, which their group server answers.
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
        verifies_heal = current.state_sum is not None and current.state_sum.healed_at is not None
        terms = current.terms
        # "Leave out my gradients" and "repeat the discarded step" apply to one step, but a standing quorum
        # would carry them into all later steps.
        is_for_one_step = verifies_heal or terms.abstains or terms.wants_repeat
        receives_notifications = self._membership.can_reuse_quorum  # only they can end a standing quorum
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
            can_stand=receives_notifications and current.allows_standing_quorum and not is_for_one_step,
            stops=stops,
            stop_reason=stop_reason,
            report=self._recorder.report._replace(serves_observers=self.supports_observers),
        )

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
        can_disagree = lines or self._pg.checks_steps or self._machine.is_grouped
        first_commit = self._machine.first_commit if can_disagree else None
        lines = [
            *lines,
            *state_notes(
                every,
                is_outvoted=self._machine.is_outvoted,
                has_checksum=has_checksum,
                first_commit=first_commit,
            ),
        ]
        return Description(lines, self._pg.checks_steps, self._nonce, abstains, wants_repeat).encode()

    # --- connecting and healing -----------------------------------------------------------------------

    def _plan(self, current: Round, quorum: Quorum) -> RecoveryPlan:
        return self._machine.plan(
            current, quorum, (self._state.progress.step, self._state.progress.committed_in)
        )

    def _configure(self, current: Round, quorum: Quorum, plan: RecoveryPlan) -> _Connection:
        """Connect the process group to the same rank of the quorum's other members."""
        quorum_id = quorum.quorum_id.packed
        if quorum_id == self._configured_quorum_id:
            return _Connection.READY
        if not self._descriptions_match(current, quorum, plan):
            return _Connection.FAILED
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
            return _Connection.ABORTED
        except CollectiveError as error:
            # ``DeviceConflict`` means that two replicas were assigned the same GPU, which NCCL does not
            # support. The replica that is behind exits, so that the up-to-date replica can train.
            if isinstance(error, DeviceConflict) and plan.is_behind:
                raise UsageError(str(error)) from None
            self._failed_to_connect(current, quorum, error)
            return _Connection.FAILED
        self._configured_quorum_id = quorum_id
        if len(handles) > 1:
            self._failed_connections = 0
        self.checks_steps = all_check_steps(quorum)
        self.compares_directly = all_compare(quorum)
        return _Connection.READY

    def _descriptions_match(self, current: Round, quorum: Quorum, plan: RecoveryPlan) -> bool:
        """Return whether all replicas have the same size, model, data and settings.

        Raises ``UsageError`` if this replica is the one that differs from the job. If a peer
        differs, the step is discarded, because a collective with mismatched sizes can crash Gloo.
        """
        seniority = Seniority(quorum, plan)
        reference = seniority.reference
        ours = quorum.participants[plan.replica_rank]
        # Before any training, no size is the job's.
        for other in [reference] if seniority.has_trained_member else quorum.participants:
            if found := size_difference(other, ours):
                raise UsageError(found)
        if found := difference(ours, reference):
            raise UsageError(f"{found}; start all replicas with the same model, data and settings")
        for participant in quorum.participants:
            if found := size_difference(participant, reference) or difference(participant, reference):
                current.fail(CollectiveError(found, quorum.quorum_id.packed))
                return False
        return True

    def _failed_to_connect(self, current: Round, quorum: Quorum, error: CollectiveError) -> None:
        ranks = sorted({*error.silent_ranks}) if isinstance(error, CollectiveTimeout) else []
        silent = [quorum.participants[rank].replica_id for rank in ranks]
        self._recorder.fail(classify_error(error, from_training_loop=False), error, silent)
        self._failed_connections += 1
        if current.fail(error):
            # A peer's crash explains one such failure, which the launcher reports. It does not explain more.
            level = logging.WARNING if self._failed_connections == 2 else recovery_level(error)
            _log.log(level, "Step %d will not commit: %s", self._state.progress.step, error)

    def _adopt_and_heal(self, current: Round, quorum: Quorum, plan: RecoveryPlan) -> None:
        """Use ``quorum`` for the round, and send or fetch the state as ``plan`` requires."""
        self._machine.adopt(current, quorum, plan)
        self._on_divergence(plan.divergence)
        # If the round failed while its quorum was still forming, abort that quorum now.
        if current.error is not None:
            self._abort.abort_quorum(quorum.quorum_id, str(current.error))
        elif current.terms.allow_heal:
            try:
                self._exchange.serve(current, plan)
                self._exchange.fetch(current, quorum, plan)
            except Exception as error:  # a failing state_dict() must not leave the peers waiting
                self._abort.abort_quorum(quorum.quorum_id, f"its state cannot be shared: {error}")
                raise
        if not current.behind:
            current.snapshot = None  # the snapshot may hold copies of tensors

    # --- rounds without peers -------------------------------------------------------------------------

    def _stop_without_quorum(self, current: Round, error: QuorumAbandoned) -> None:
        """Make this the last round, because a stop was requested and no quorum has formed in time."""
        _log.info("%s", error)
        current.fail(error)
        # Record the stop request. If it came from an operator, this rank may not know about it yet.
        self._machine.stop.request(StopScope(error.stops), error.reason)
        # If all live replicas are waiting and this one receives failure notifications, it knows the
        # survivors, which can then agree on the one that saves.
        receives_notifications = self._membership.can_reuse_quorum
        knows_peers = error.all_wait and receives_notifications
        self._machine.adopt_placeholder(
            current, self._participant(current), self._abort.failures() if knows_peers else None
        )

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
