"""Compares state checksums among the members of a standing quorum, without the lighthouse.

A *standing quorum* is a set of replicas that keep training together without a request to the lighthouse in
each step. With ``check_state_every=100``, the replicas compare their states before step 100. They could send
the checksums in a quorum request, but a request gives up the standing quorum, and so pauses training during a
lighthouse outage. ``Formation`` therefore calls ``confirms`` first, on the quorum thread. It requests a new
quorum only if that returns False. That quorum determines which replica has diverged, and whether it heals.
"""

from __future__ import annotations

import logging
import threading
from functools import partial

from procguard.client.membership.membership import Membership
from procguard.client.step.abort import FencedAbort
from procguard.client.step.machine import StepMachine
from procguard.client.step.process_group import ProcessGroup
from procguard.client.step.stop import STOP_POLL_S
from procguard.client.step.train_state import Phases
from procguard.errors import CollectiveError
from procguard.wire.divergence import DIVERGED, StateChecksum, all_weigh
from procguard.wire.messages import Phase, Quorum

_log = logging.getLogger(__name__)


class DirectComparison:
    """Compares this rank's checksum with that of the same rank in the other replicas."""

    def __init__(
        self,
        machine: StepMachine,
        membership: Membership,
        pg: ProcessGroup,
        abort: FencedAbort,
        phases: Phases,
    ) -> None:
        self._machine = machine
        self._membership = membership
        self._pg = pg
        self._abort = abort
        self._phases = phases

    def confirms(self, quorum: Quorum, step: int, state_sum: StateChecksum) -> bool:
        """Return whether all members have the same state, and ``quorum`` is still valid afterward."""
        # Only a quorum tells the peers that this replica has diverged permanently or has loaded a checkpoint.
        if state_sum == DIVERGED or state_sum.healed_at == step:
            return False
        # Install the quorum for the duration of the wait, so that a peer's failure aborts it.
        if not self._abort.install(quorum):
            return False
        # The weighted checksum is the stronger one, but earlier releases compute only the plain one.
        checksum = state_sum.sums[0]
        if state_sum.weighted is not None and all_weigh(quorum.participants):
            checksum = state_sum.weighted
        try:
            is_equal = len(quorum.participants) == 1 or self._has_peers_checksum(quorum, step, checksum)
            return is_equal and self._abort.can_reuse(step) and self._membership.is_lease_valid()
        finally:
            self._abort.begin_round()  # undoes ``install``

    def _has_peers_checksum(self, quorum: Quorum, step: int, checksum: int) -> bool:
        done = threading.Event()
        self._membership.call_later(STOP_POLL_S, partial(self._watch_stop, quorum, done))
        try:
            with self._phases.during(Phase.COLLECTIVE):
                return self._pg.compare_checksums(checksum, step, self._machine.options.timeout)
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
