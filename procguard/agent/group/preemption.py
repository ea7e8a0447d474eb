"""Tells the other nodes of one world that this one is preempted, and finds out what a stop means for the job.

A preempted node drains itself. All workers complete and save their step, this node exits, and the others
form the next round without it. ``GroupMachine`` decides when to call the blocking methods, which run on the
rendezvous thread.

A scheduler may signal the workers before their launcher. Their peers then stop too, and the peers' launchers
wait for this one. If it has got no signal by the time its workers have exited, it hands over to a spare. With
no spare, it ends the job, as a signal to a single rank requests.
"""

from __future__ import annotations

import threading
import time
from signal import SIGTERM

from procguard.agent.group.messages import RoundCanceled, Signaled, StopResolved
from procguard.client.rendezvous.lighthouse_rendezvous import LighthouseRendezvous
from procguard.client.rendezvous.rounds import Round
from procguard.wire.rendezvous_messages import DRAIN, CancelKind

TOPIC = "leaving"
POLL_S = 0.2
LAST_POLL_S = 0.5
"""How long a lighthouse that does not answer may delay the final save."""
EXIT_MARGIN_S = 15.0
"""How long a launcher may need to leave after its workers' grace period."""


class Preemption:
    """One node's part in the preemption of any node."""

    def __init__(self, rendezvous: LighthouseRendezvous, shutdown_timeout_s: float) -> None:
        self._rendezvous = rendezvous
        self._timeout_s = shutdown_timeout_s + EXIT_MARGIN_S
        self._is_leaving = False
        self._are_all_leaving = False
        self._watching = threading.Lock()
        self._closed = threading.Event()

    @property
    def may_job_continue(self) -> bool:
        """Whether this node has handed over, and enough others may remain to continue the job."""
        has_spares = self._rendezvous.waiting_nodes >= self._rendezvous.limits.min_nodes
        return self._is_leaving and (has_spares or not self._are_all_leaving)

    def hand_over(self, round_: Round) -> None:
        """Announce the drain. Then watch whether all other nodes leave too, until ``close``."""
        with self._watching:
            self._announce()
            while True:
                # The workers can exit within one poll, so another poll follows ``close``.
                is_last_poll = self._closed.is_set()
                self._exchange_notes(round_)
                if self._are_all_leaving or is_last_poll:
                    return
                self._closed.wait(POLL_S)

    def resolve_own_stop(self, round_: Round) -> Signaled | StopResolved:
        """Decide about this node, whose workers have stopped for a signal that its launcher has not got."""
        self._exchange_notes(round_)  # it leaves with either decision
        self._rendezvous.refresh()
        if self._rendezvous.waiting_nodes or self._rendezvous.cancel_reason():
            self._announce()
            return Signaled(SIGTERM)
        return StopResolved()

    def await_signaled_node(self) -> StopResolved:
        """Wait for the decision of the node whose workers have got the signal."""
        rendezvous = self._rendezvous
        deadline = time.monotonic() + self._timeout_s
        while not rendezvous.cancel_reason():
            if time.monotonic() > deadline or self._closed.wait(POLL_S / 4):
                return StopResolved()
        cancellation = RoundCanceled(rendezvous.cancel_reason(), *rendezvous.cancel_cause())
        has_job_stopped = cancellation.kind is CancelKind.NODE_LEFT and rendezvous.cancel_purpose() != DRAIN
        return StopResolved(None if has_job_stopped else cancellation)

    def missing_node(self, *, has_step_ended: bool) -> RoundCanceled | None:
        """During a drain, return the loss of a node for which the workers would wait in vain."""
        for name, has_left in self._rendezvous.absent_nodes().items():
            if not (has_left and has_step_ended):
                kind = CancelKind.NODE_LEFT if has_left else CancelKind.NODE_LOST
                return RoundCanceled(f"{name} was lost during a handover", kind, name)
        return None

    def close(self) -> None:
        self._closed.set()
        if self._watching.acquire(timeout=LAST_POLL_S):
            self._watching.release()

    def _exchange_notes(self, round_: Round) -> None:
        """Publish that this node leaves the round, and learn whether all its nodes do."""
        note = str(round_.number).encode()
        notes = self._rendezvous.exchange_values(TOPIC, note) or ()
        self._are_all_leaving = notes.count(note) >= len(round_.nodes)

    def _announce(self) -> None:
        self._is_leaving = True
        self._rendezvous.restart_for(DRAIN)
