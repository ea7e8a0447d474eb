"""Tracks the workers that are connected to a guard (the process supervisor) over ZeroMQ. Does no I/O.

A process connects by sending a ``Hello`` message with its worker ID and a *token*, which is unique to the
process. Several processes, such as a worker and its children, may use the same worker ID. A heartbeat from
any of them counts for the worker, and commands go to the one that sent ``Hello`` most recently.

There is no authentication: any client that reaches the port is trusted.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import count
from typing import NamedTuple

from procguard.wire.guard_messages import GUARD_JOB_ID
from procguard.wire.messages import (
    Heartbeat,
    Hello,
    HelloWanted,
    Incarnation,
    Rejected,
    Rejection,
    Settings,
    Welcome,
)

PROCESSES_PER_WORKER_MAX = 256
"""Above this limit, a worker's oldest connection is dropped, and that process must resend ``Hello``."""


class Connection(NamedTuple):
    """A connected process. ``peer`` is its ZeroMQ routing ID, and ``incarnation`` its guard-assigned ID."""

    worker_id: str
    peer: bytes
    incarnation: Incarnation


class WorkerConnections:
    """The registered workers and their connected processes.

    Args:
        epoch: identifies this run of the guard. It must increase with each restart of the guard.
        notice_port: the port on which the guard publishes notifications.
        settings: the settings to send to each process that connects.
    """

    def __init__(self, epoch: int, notice_port: int, settings: Settings) -> None:
        self._epoch = epoch
        self._notice_port = notice_port
        self._settings = settings
        self._incarnation_counter = count(1)
        self._workers: dict[str, OrderedDict[bytes, None]] = {}
        """Maps each worker ID to the tokens of its processes, ordered by their most recent ``Hello``."""
        self._by_token: dict[bytes, Connection] = {}

    def register(self, worker_id: str) -> None:
        self.unregister(worker_id)
        self._workers[worker_id] = OrderedDict()

    def unregister(self, worker_id: str) -> None:
        for token in self._workers.pop(worker_id, ()):
            self._by_token.pop(token, None)

    def is_registered(self, worker_id: str) -> bool:
        return worker_id in self._workers

    def connected(self) -> list[str]:
        return sorted(worker_id for worker_id, tokens in self._workers.items() if tokens)

    def peer_of(self, worker_id: str) -> bytes | None:
        """Return the routing ID to send the worker's commands to, or None if it is not connected."""
        tokens = self._workers.get(worker_id)
        return self._by_token[next(reversed(tokens))].peer if tokens else None

    def handle_hello(self, peer: bytes, hello: Hello) -> Welcome | Rejected:
        """Return the reply to a ``Hello``. An accepted ``Hello`` also counts as a heartbeat."""
        if hello.job_id != GUARD_JOB_ID:
            text = "this address belongs to a guard, not a lighthouse; check the port in PROCGUARD_LIGHTHOUSE"
            return Rejected(Rejection.UNSUPPORTED, text, "", 0)
        tokens = self._workers.get(hello.replica_id)
        if tokens is None:
            text = (
                f"this guard has no worker {hello.replica_id!r}; check the workers section of its "
                "configuration"
            )
            return Rejected(Rejection.UNSUPPORTED, text, "", 0)
        known = self._by_token.get(hello.token)
        incarnation = (
            known.incarnation if known else Incarnation(self._epoch, next(self._incarnation_counter))
        )
        if known is not None and known.worker_id != hello.replica_id:
            self._workers[known.worker_id].pop(hello.token, None)
        self._by_token[hello.token] = Connection(hello.replica_id, peer, incarnation)
        tokens[hello.token] = None
        tokens.move_to_end(hello.token)
        if len(tokens) > PROCESSES_PER_WORKER_MAX:
            oldest, _ = tokens.popitem(last=False)
            del self._by_token[oldest]
        return Welcome(self._epoch, incarnation, self._notice_port, 0, self._settings)

    def handle_heartbeat(self, peer: bytes, beat: Heartbeat) -> str | HelloWanted:
        """Return the sender's worker ID. If the sender is unknown, return a request to resend ``Hello``."""
        connection = self._by_token.get(beat.token)
        if connection is None:
            return HelloWanted(self._epoch)
        if connection.peer != peer:  # the process has reconnected with a new routing ID
            self._by_token[beat.token] = connection._replace(peer=peer)
        return connection.worker_id
