"""Compares state checksums directly between the members of a standing quorum.

A quorum request gives up the standing quorum, so a request during a lighthouse outage pauses training. The
members therefore compare their checksums over the process group first, and request a quorum only if they
differ. That quorum determines who has diverged and who heals.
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
from procguard.wire.messages import Phase, Quorum

_log = logging.getLogger(__name__)


class PeerCheck:
    """One rank's comparisons with the same rank of the other replicas. Runs on the quorum thread."""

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

    def confirms(self, quorum: Quorum, step: int, checksum: int) -> bool:
        """Return whether all members of ``quorum`` have ``checksum``, and the quorum is still valid."""
        # Install the quorum for the duration of the wait, so that a peer's failure aborts it.
        if not self._abort.install(quorum):
            return False
        try:
            is_equal = len(quorum.participants) == 1 or self._compare(quorum, step, checksum)
            return is_equal and self._abort.can_reuse(step) and self._membership.is_lease_valid()
        finally:
            self._abort.begin_round()

    def _compare(self, quorum: Quorum, step: int, checksum: int) -> bool:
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
        if self._machine.stop.requested[0]:
            self._abort.abort_quorum(quorum.quorum_id, "stop requested while waiting for a peer")
        else:
            self._membership.call_later(STOP_POLL_S, partial(self._watch_stop, quorum, done))
