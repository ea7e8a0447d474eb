"""Elects the replica that logs and writes files, for ``is_main_process`` and for all kinds of checkpoint."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from itertools import takewhile

from procguard.client.manager import Manager
from procguard.wire.messages import STOP_DEADLINE_S, Participant

POLL_S = 0.05


class WriterElection:
    """The writer of a step's output is the first member of its quorum that has not exited.

    All replicas hold the same state until the next commit, so any member can replace the writer. That takes
    the lighthouse's notification that it has failed or left, because a writer that merely dropped out of the
    quorum may still be running. Without notifications, a writer that is missing from the quorum counts as
    exited.

    Args:
        is_written: returns whether the output is complete. Even a graceful exit may leave it incomplete.
        members: the candidates. Default: the members of the current quorum.

    Attributes:
        rank: this replica's index among the candidates.
        has_written: set by the caller after this replica has written the output.
    """

    def __init__(
        self,
        manager: Manager,
        is_written: Callable[[], bool] = lambda: False,
        members: Sequence[Participant] = (),
    ) -> None:
        self._manager = manager
        self._is_written = is_written
        me = manager.replica_id()
        self._earlier = [*takewhile(lambda peer: peer.replica_id != me, members or manager.members())]
        self.rank = len(self._earlier)
        self.has_written = False

    def must_write(self) -> bool:
        """Return whether this replica is first in the quorum, or must replace a writer that has exited."""
        return not self._earlier or (all(map(self._has_exited, self._earlier)) and not self._is_written())

    def is_first_alive(self) -> bool:
        """Return whether this replica logs and saves the final model.

        It replaces only members that have failed. One that left gracefully has already done that work.
        """
        return self.has_written or all(self._has_exited(peer, failures_only=True) for peer in self._earlier)

    def await_writer(self, timeout: timedelta) -> None:
        """After the last step, wait until the output is written or this replica must write it.

        Call this before leaving the job, because a replica that has left receives no failure notifications.
        """
        # A scheduler may kill the job soon after its stop signal, so wait only briefly.
        if self._manager.should_stop():
            timeout = min(timeout, timedelta(seconds=STOP_DEADLINE_S))
        deadline = time.monotonic() + timeout.total_seconds()
        with self._manager.pause_progress("another replica writes the last checkpoint"):
            while not (self.must_write() or self._is_written()):
                if not self._manager.receives_peer_failures() or time.monotonic() > deadline:
                    return
                time.sleep(POLL_S)

    def _has_exited(self, peer: Participant, *, failures_only: bool = False) -> bool:
        for notice in self._manager.failures():
            is_about_peer = notice.replica_id == peer.replica_id and notice.incarnation >= peer.incarnation
            if is_about_peer and not (failures_only and notice.left_in_good_order):
                return True
        return not self._manager.receives_peer_failures() and not any(
            (member.replica_id, member.incarnation) == (peer.replica_id, peer.incarnation)
            for member in self._manager.members()
        )
