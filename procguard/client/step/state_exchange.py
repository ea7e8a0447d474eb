"""Serves this rank's state to peers, or fetches a peer's, for ``Formation`` on the quorum thread.

If replica C heals from A, then A's ``RecoveryPlan`` has C among its ``destinations``, and C's has A as its
``source``. Every member calls both ``serve`` and ``fetch``, which do nothing without such a role. ``serve``
only publishes the state, so A computes its step while C downloads. ``StepDriver`` loads the state later.

A replica that is still starting up fetches the state as an *observer* (see ``catch_up``). Its *transfer
quorum* runs no step, so the members call ``transfer`` instead, which also waits for the downloads.
"""

from __future__ import annotations

import logging
from datetime import timedelta
from functools import partial
from typing import Any

from procguard.client.healing.stream import Encoded, encode
from procguard.client.healing.transport import CheckpointTransport
from procguard.client.membership.membership import Membership
from procguard.client.step.abort import FencedAbort
from procguard.client.step.catch_up import plan_transfer
from procguard.client.step.heal_plan import RecoveryPlan
from procguard.client.step.heal_transfer import fetch_state
from procguard.client.step.machine import Round
from procguard.client.step.recorder import StepRecorder
from procguard.client.step.train_state import Phases, TrainState
from procguard.containment.error_log import record_failed_step
from procguard.errors import CheckpointError, UnsupportedState
from procguard.wire.messages import Failure, Phase, Quorum

_log = logging.getLogger(__name__)


class StateExchange:
    """One rank's side of the state transfers between replicas.

    Args:
        stall_timeout: how long a transfer may make no progress.
        observer_stall_timeout: how long this rank waits for an observer that makes no progress.
    """

    def __init__(
        self,
        membership: Membership,
        transport: CheckpointTransport,
        abort: FencedAbort,
        phases: Phases,
        state: TrainState,
        recorder: StepRecorder,
        *,
        stall_timeout: timedelta,
        observer_stall_timeout: timedelta,
    ) -> None:
        self._membership = membership
        self._rank = membership.group_rank
        self._transport = transport
        self._abort = abort
        self._phases = phases
        self._state = state
        self._recorder = recorder
        self._stall_timeout = stall_timeout
        self._observer_stall_timeout = observer_stall_timeout
        self.supports_observers = hasattr(transport, "await_transfers")
        self._is_in_transfer = False
        # A state transfer to an observer must not hang on a failed peer. ``FencedAbort`` covers only regular
        # quorums, so this callback aborts such a transfer whenever a peer fails.
        if self.supports_observers:
            abort.on_failure(lambda notice: transport.abort() if self._is_in_transfer else None)

    def serve(self, current: Round, plan: RecoveryPlan) -> None:
        """Publish this rank's state for the replicas that heal from it."""
        if not plan.destinations:
            return
        stall = self._stall_timeout
        try:
            with current.queued_cuda_work.wait_and_use_side_stream():
                state = self._state.save(stall.total_seconds(), current.snapshot)
                self._transport.send_checkpoint(list(plan.destinations), plan.step, state, stall)
        except UnsupportedState:  # the state cannot be serialized, so a retry would fail too
            raise
        except CheckpointError as error:
            _log.warning("No state was served: %s", error)

    def fetch(self, current: Round, quorum: Quorum, plan: RecoveryPlan) -> None:
        """Download the source's state into ``current.state``, which is None after a failure."""
        if plan.source is None:
            return
        source = quorum.participants[plan.source]
        current.state = None  # an earlier fetch is outdated, and would double the memory
        self._state.cache_peer_state(None)
        try:
            with self._phases.during(Phase.HEAL):
                stall = self._stall_timeout
                read_own = partial(self._own_state, current, stall)
                current.state = fetch_state(self._transport, quorum, plan, self._rank, stall, read_own)
        except CheckpointError as error:
            _log.warning("Healing from %s failed; retrying in the next step: %s", source.replica_id, error)
            # If the step has already failed or was aborted, the heal is not the cause to report.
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
            record_failed_step(error)
            _log.info("Fetching the whole state, because this replica's cannot be read yet: %r", error)
            return None

    def transfer(self, current: Round, quorum: Quorum) -> None:
        """Send or fetch the state in a transfer quorum. If this fails, the observer heals in a later step."""
        transfer = plan_transfer(quorum, self._membership.replica_id, self._rank)
        if transfer is None:
            return
        transport: Any = self._transport
        plan = transfer.plan
        self._is_in_transfer = True
        try:
            with self._phases.during(Phase.HEAL):
                if plan.destinations and current.terms.allow_heal:
                    self.serve(current, plan)
                    transport.await_transfers(len(plan.destinations), self._observer_stall_timeout)
                self.fetch(current, transfer.quorum, plan)
        finally:
            self._is_in_transfer = False
            transport.abort()
