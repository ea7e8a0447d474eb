"""Tracks which connected process represents which worker, without I/O.

Several processes, such as a worker's children, may send heartbeats for one worker, and a heartbeat from any
of them counts for that worker. Commands go to the process that sent ``Hello`` last. There is no
authentication: any client that reaches the port is trusted.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import count
from typing import NamedTuple

from procguard.wire.guard_messages import JOB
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
"""The most processes tracked per worker. On overflow, the oldest is dropped and must resend ``Hello``."""


class Connection(NamedTuple):
    """The connection of a process that represents a worker."""

    worker_id: str
    peer: bytes
    incarnation: Incarnation


class WorkerConnections:
    """The registered workers and their processes' connections.

    Args:
        epoch: a number that identifies this run of the guard. It must be greater than in all earlier runs.
        notice_port: the port on which notifications are published.
        settings: the settings to send to workers.
    """

    def __init__(self, epoch: int, notice_port: int, settings: Settings) -> None:
        self._epoch = epoch
        self._notice_port = notice_port
        self._settings = settings
        self._numbers = count(1)
        """Generates the incarnation number of each new process."""
        self._workers: dict[str, OrderedDict[bytes, None]] = {}
        """The tokens (unique IDs) of each worker's processes. The latest sender of ``Hello`` is last."""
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
        """Return the connection that receives the worker's commands, or None."""
        tokens = self._workers.get(worker_id)
        return self._by_token[next(reversed(tokens))].peer if tokens else None

    def hello(self, peer: bytes, hello: Hello) -> Welcome | Rejected:
        """Return the reply to a ``Hello``. An accepted ``Hello`` also counts as a heartbeat."""
        if hello.job_id != JOB:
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
        incarnation = known.incarnation if known else Incarnation(self._epoch, next(self._numbers))
        if known is not None and known.worker_id != hello.replica_id:
            self._workers[known.worker_id].pop(hello.token, None)
        self._by_token[hello.token] = Connection(hello.replica_id, peer, incarnation)
        tokens[hello.token] = None
        tokens.move_to_end(hello.token)
        if len(tokens) > PROCESSES_PER_WORKER_MAX:
            oldest, _ = tokens.popitem(last=False)
            del self._by_token[oldest]
        return Welcome(self._epoch, incarnation, self._notice_port, 0, self._settings)

    def heartbeat(self, peer: bytes, beat: Heartbeat) -> str | HelloWanted:
        """Return the sender's worker ID, or the reply for an unknown sender."""
        connection = self._by_token.get(beat.token)
        if connection is None:
            return HelloWanted(self._epoch)
        if connection.peer != peer:  # it has reconnected
            self._by_token[beat.token] = connection._replace(peer=peer)
        return connection.worker_id
