"""An in-process implementation of the ``Rendezvous`` protocol for single-node jobs.

A *round* is one attempt to run the workers. Each restart begins a new round.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping

from procguard.client.rendezvous.rounds import Node, Round
from procguard.system.network.addresses import LOOPBACK
from procguard.system.network.servers import ReservedPort
from procguard.wire.rendezvous_messages import CancelCause, CancelKind


class StandaloneRendezvous:
    """A rendezvous that completes immediately, because there are no other nodes to wait for."""

    def __init__(
        self,
        run_id: str,
        local_world_size: int,
        max_restarts: int,
        *,
        name: str = "",
        first_round: int = 1,
        restart_count: int = 0,
    ) -> None:
        self.run_id = run_id
        self.worker_environment: Mapping[str, str] = {}
        self._node = Node(name, LOOPBACK, local_world_size)
        self._max_restarts = max_restarts
        self._next_round = first_round
        self._restart_count = restart_count
        self._port: ReservedPort | None = None
        self._purpose = ""
        self._lock = threading.Lock()

    def join(self) -> Round:
        """Return the next round, with a newly reserved ``MASTER_PORT``."""
        with self._lock:
            self._release_port()
            self._port = ReservedPort()
            number = self._next_round
            self._next_round += 1
            purpose, self._purpose = self._purpose, ""
            return Round(number, self._restart_count, 0, (self._node,), LOOPBACK, self._port.port, purpose)

    def wait_reason(self) -> str:
        """Return why ``join`` is blocked. Always empty, because it never blocks."""
        return ""

    def cancel_reason(self) -> str:
        """Return why the round was canceled. Always empty, because no other node can cancel it."""
        return ""

    def cancel_cause(self) -> CancelCause:
        return CancelCause()

    def on_canceled(self, callback: Callable[[], None]) -> None:
        """Ignore the callback, because no other node can cancel a round."""

    def workers_failed(self, text: str, kind: CancelKind) -> bool:
        """Count a worker failure, and return whether a restart is allowed."""
        if self._restart_count >= self._max_restarts:
            return False
        self._restart_count += 1
        return True

    def restart_for(self, purpose: str) -> None:
        """Record that the round ends for a ``purpose`` that is not a failure, such as a cold retry."""
        self._purpose = purpose

    def cancel_purpose(self) -> str:
        """Return the purpose for which the round was canceled, or an empty string."""
        return self._purpose

    def finished(self) -> None:
        """Do nothing, because no other node is waiting."""

    def all_finished(self, timeout_s: float) -> bool:
        return True

    def close(self, reason: str) -> None:
        with self._lock:
            self._release_port()

    def leave(self, *, has_failed: bool = False) -> None:
        self.close("")

    def _release_port(self) -> None:
        if self._port is not None:
            self._port.close()
            self._port = None
