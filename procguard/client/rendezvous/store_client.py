"""Blocking access to the data that the nodes of a job share through the lighthouse (the rendezvous server).

``LighthouseRendezvous`` offers two kinds of sharing, which use the same request message:

- Each *round* (one start of the workers) has a key-value store, which closes when the round is canceled.
- Each node can publish one value per topic, its *note*. Notes outlive the round.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from procguard.client.rendezvous.session_thread import SessionThread
from procguard.errors import (
    LighthouseRejected,
)
from procguard.wire.rendezvous_messages import (
    NOTES_PREFIX,
    StoreOperation,
)

EXCHANGE_TIMEOUT_S = 3.0


class RoundCanceledError(Exception):
    """The round was canceled during an operation on its key-value store."""


class StoreClient:
    """Sends one node's store requests, and blocks until they are answered.

    Args:
        session_thread: does the I/O. Its condition variable guards the session.
        has_left: returns whether the node has left the run, which ends every wait.
    """

    def __init__(self, session_thread: SessionThread, has_left: Callable[[], bool]) -> None:
        self._session_thread = session_thread
        self._session = session_thread.session
        self._changed = session_thread.changed
        self._has_left = has_left
        self._supports_exchange: bool | None = None
        """Whether the lighthouse supports ``exchange_values``. None until it first replies."""
        self._exchange_lock = threading.Lock()

    def request(
        self,
        operation: StoreOperation,
        keys: tuple[str, ...],
        values: tuple[bytes, ...] = (),
        amount: int = 0,
        *,
        timeout_s: float,
    ) -> tuple[tuple[bytes, ...], int]:
        """Run an operation on the current round's key-value store, which all nodes share.

        Returns ``(values, counter)``: the values that a GET read, and the counter after an ADD.

        Raises:
            RoundCanceledError: the round was canceled, so the awaited keys may never be set.
            TimeoutError: a key was not set in time.
        """
        deadline = time.monotonic() + timeout_s
        with self._changed:
            self._session.request_store(operation, keys, values, amount, time.monotonic())
            self._session_thread.wake()
            while (answer := self._session.store_answer) is None:
                wait_s = deadline - time.monotonic()
                if self._has_left() or self._session.eviction_cause:
                    raise RoundCanceledError("this node is no longer part of the job")
                if wait_s <= 0:
                    raise TimeoutError(f"no value for {', '.join(keys)} within {timeout_s:g} s")
                self._changed.wait(wait_s)
        if answer.round_over:
            raise RoundCanceledError(self._session_thread.cancel_reason or answer.problem)
        if answer.problem:
            raise LighthouseRejected(f"the rendezvous store rejected the request: {answer.problem}")
        return answer.values, answer.amount

    def exchange_values(self, topic: str, value: bytes) -> tuple[bytes, ...] | None:
        """Publish this node's ``value`` under ``topic``, and return the nonempty values of all nodes.

        This also works after a round has ended. Returns None if the lighthouse is unreachable or does not
        support this operation.
        """
        session = self._session
        with self._exchange_lock, self._changed:
            has_restarted = session.round and session.status and session.status.epoch > session.round.id.epoch
            # After a lighthouse restart, send this request only if the lighthouse is known to support it. A
            # lighthouse without support for it might cancel the round.
            if (
                self._has_left()
                or self._supports_exchange is False
                or (has_restarted and not self._supports_exchange)
            ):
                return None
            session.request_store(StoreOperation.SET, (NOTES_PREFIX + topic,), (value,), 0, time.monotonic())
            self._session_thread.wake()
            self._changed.wait_for(
                lambda: session.store_answer or self._has_left() or session.eviction_cause, EXCHANGE_TIMEOUT_S
            )
            if (answer := session.store_answer) is None:
                return None
            # A lighthouse that supports notes sets ``amount`` to 1. An older one has done an ordinary SET.
            self._supports_exchange = bool(answer.amount)
            return answer.values if self._supports_exchange else None
