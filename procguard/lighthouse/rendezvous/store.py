"""The key-value store through which elastic agents exchange data at the start of a rendezvous round.

It is hosted by the lighthouse (the rendezvous server), so it survives the failure of any node. When the round
ends, the store closes and fails all blocked reads, so that no node waits for a peer that is gone.

Retries are idempotent. Each node has at most one request in flight, and the store caches the answer to its
last write, so a retried ``add`` does not increment a counter twice.
"""

from __future__ import annotations

from procguard.wire.rendezvous_messages import StoreAnswer, StoreOperation, StoreRequest

KEYS_MAX = 20_000
BYTES_MAX = 4 << 20
COUNTER_MAX = (1 << 63) - 1
DIGITS_MAX = 19


class Store:
    """A size-limited key-value store whose reads block until all requested keys exist."""

    def __init__(self, round_number: int) -> None:
        self.round = round_number
        self.is_over = False
        self._values: dict[str, bytes] = {}
        self._bytes = 0
        self._last_write_answers: dict[str, StoreAnswer] = {}
        self._blocked_reads: dict[str, StoreRequest] = {}
        self._waiters_by_key: dict[str, dict[str, None]] = {}
        """Each blocked node is listed under the first key that it is missing."""

    def request(self, node: str, request: StoreRequest) -> list[tuple[str, StoreAnswer]]:
        """Handle a request, and return ``(node, answer)`` pairs to send. A write may unblock other nodes."""
        if self.is_over or request.round != self.round:
            return [(node, _round_over_answer(request))]
        last = self._last_write_answers.get(node)
        if last is not None and request.serial <= last.serial:
            return [(node, last)] if request.serial == last.serial else []
        waiting = self._blocked_reads.get(node)
        if waiting is not None and waiting.serial > request.serial:  # a stale request
            return []
        self._blocked_reads.pop(node, None)
        if request.operation is StoreOperation.GET:
            return self._get(node, request)
        return self._write(node, request)

    def end(self) -> list[tuple[str, StoreAnswer]]:
        """Close the store, and return an error answer for each blocked read."""
        self.is_over = True
        answers = [(node, _round_over_answer(request)) for node, request in self._blocked_reads.items()]
        for table in (self._values, self._last_write_answers, self._blocked_reads, self._waiters_by_key):
            table.clear()
        return answers

    def _get(self, node: str, request: StoreRequest) -> list[tuple[str, StoreAnswer]]:
        missing = next((key for key in request.keys if key not in self._values), None)
        if missing is not None:
            self._blocked_reads[node] = request
            self._waiters_by_key.setdefault(missing, {})[node] = None
            return []
        values = tuple([self._values[key] for key in request.keys])
        return [(node, _answer(request, values=values))]

    def _write(self, node: str, request: StoreRequest) -> list[tuple[str, StoreAnswer]]:
        amount = 0
        values = request.values
        if request.operation is StoreOperation.ADD:
            before = self._values.get(request.keys[0], b"0") if request.keys else b""
            if not before.isdigit() or len(before) > DIGITS_MAX:
                return [(node, _answer(request, problem=f"the value at {request.keys} is not an integer"))]
            amount = min(int(before) + request.amount, COUNTER_MAX)
            values = (b"%d" % amount,)
        if len(values) != len(request.keys):
            text = f"there are {len(request.keys)} keys and {len(values)} values"
            return [(node, _answer(request, problem=text))]
        new = dict(zip(request.keys, values, strict=True))
        if not self._has_room(new):
            text = f"the store of this round is full: the limit is {KEYS_MAX} keys and {BYTES_MAX} bytes"
            return [(node, _answer(request, problem=text))]
        self._last_write_answers[node] = _answer(request, amount=amount)
        for key, value in new.items():
            self._bytes += len(value) - len(self._values.get(key, b""))
            self._values[key] = value
        return [(node, self._last_write_answers[node]), *self._wake(new)]

    def _wake(self, keys: dict[str, bytes]) -> list[tuple[str, StoreAnswer]]:
        """Retry the reads that were blocked on any of ``keys``."""
        answers = []
        for key in keys:
            for node in self._waiters_by_key.pop(key, {}):
                request = self._blocked_reads.pop(node, None)
                if request is not None:
                    answers += self._get(node, request)
        return answers

    def _has_room(self, new: dict[str, bytes]) -> bool:
        keys = len(self._values) + sum(key not in self._values for key in new)
        size = self._bytes + sum(len(value) - len(self._values.get(key, b"")) for key, value in new.items())
        return keys <= KEYS_MAX and size <= BYTES_MAX


def _answer(
    request: StoreRequest, values: tuple[bytes, ...] = (), amount: int = 0, problem: str = ""
) -> StoreAnswer:
    return StoreAnswer(request.round, request.serial, values, amount, problem, round_over=False)


def _round_over_answer(request: StoreRequest) -> StoreAnswer:
    return StoreAnswer(
        request.round, request.serial, (), 0, "this round is no longer active", round_over=True
    )
