"""Carries out one rank's graceful stop. ``stop.StopAgreement`` decides which step is the last.

SIGTERM arrives during step 40, and its handler calls ``request``, which puts the request into the heartbeats.
``StepDriver`` calls ``on_step_end`` after every step. That returns True once the step's quorum has announced
the stop, for example at step 41. If step 40 is blocked on a peer that is busy saving, ``_watch`` fails it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from procguard.client.departure import stop_reason
from procguard.client.membership.membership import Membership
from procguard.client.step.machine import Round, StepMachine
from procguard.client.step.stop import STOP_POLL_S
from procguard.client.step.train_state import Phases, TrainState
from procguard.errors import QuorumAbandoned
from procguard.system.threads import JobRunner
from procguard.wire.messages import Quorum, StopScope

_log = logging.getLogger(__name__)


class StopHandler:
    """Follows a stop request until the last step has ended."""

    def __init__(
        self,
        machine: StepMachine,
        membership: Membership,
        state: TrainState,
        phases: Phases,
        quorum_thread: JobRunner,
        fail_round: Callable[[Round, Exception], None],
    ) -> None:
        self._machine = machine
        self._membership = membership
        self._state = state
        self._phases = phases
        self._quorum_thread = quorum_thread
        self._fail_round = fail_round

    def request(self, scope: StopScope, reason: str) -> None:
        """Request a stop. Safe in any thread or signal handler."""
        stop = self._machine.stop
        if not stop.requested.scope:
            # A signal handler must not take locks. ``call_later`` takes one, so the quorum thread calls it.
            watch = partial(self._watch, blocked_round=None, waited_s=0.0)
            self._quorum_thread.submit(lambda: self._membership.call_later(0.0, watch))
        stop.request(scope, reason)
        self._membership.update_status(stop_scope=stop.requested.scope)

    def _watch(self, blocked_round: Round | None, waited_s: float) -> None:
        """Fail the current step if a blocked collective delays a requested stop for too long.

        Reschedules itself on the failure-handling thread until the stop takes effect.
        """
        latest = self._machine.round
        current = latest if latest is not None and latest.pending else None
        waited_s = waited_s + STOP_POLL_S if current is blocked_round else 0.0
        if current is not None and self._machine.should_abandon(current, waited_s):
            self._fail_round(
                current, QuorumAbandoned("stop requested while waiting for a peer to reach the step")
            )
        if not self._machine.stop.is_agreed:
            self._membership.call_later(STOP_POLL_S, partial(self._watch, current, waited_s))

    def on_step_end(self, quorum: Quorum) -> bool:
        """Return whether the step that has just ended was the last. If so, record the stop."""
        stop = self._machine.stop
        is_last = stop.on_step_end(quorum, can_stop_alone=is_single_rank_cut_off(self._membership))
        if is_last:
            step = self._state.progress.step
            _log.info("Step %d was the last one: %s", step, stop.reason or "a stop was requested")
            self._membership.update_status(stop_scope=StopScope.NONE)
            self._membership.record_leave_reason(stop_reason(stop.scope), step)
            self._phases.expect_steps(False)
        return is_last


def is_single_rank_cut_off(membership: Membership) -> bool:
    """Return whether the lighthouse is unreachable, and this rank has no other rank to agree with."""
    return membership.group_world_size == 1 and membership.is_lighthouse_unreachable
