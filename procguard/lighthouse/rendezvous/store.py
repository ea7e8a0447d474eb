"""The key-value store of one rendezvous round. It is in the lighthouse, so it survives node failures. No I/O.

It holds the data that agents exchange at the start of a round, and its size is limited. It closes when the
round ends and notifies waiting nodes, so that they do not wait for a node that is gone.

A request may be repeated because its answer was lost. Each node has at most one request in flight. The store
remembers the answer to each node's last write, so a repeated ``add`` does not increment a counter twice.
"""

from __future__ import annotations

from procguard.wire.rendezvous_messages import StoreAnswer, StoreOperation, StoreRequest

KEYS_MAX = 20_000
BYTES_MAX = 4 << 20
NUMBER_MAX = (1 << 63) - 1
DIGITS_MAX = 19


class Store:
    """The values by key, and the nodes that are blocked on missing keys."""

    def __init__(self, round_number: int) -> None:
        self.round = round_number
        self.is_over = False
        self._values: dict[str, bytes] = {}
        self._bytes = 0
        self._written: dict[str, StoreAnswer] = {}
        """The answer to each node's last write."""
        self._waiting: dict[str, StoreRequest] = {}
        """The blocked read of each node."""
        self._wanted: dict[str, dict[str, None]] = {}
        """The waiting nodes, by the first key that they are missing."""

    def request(self, node: str, request: StoreRequest) -> list[tuple[str, StoreAnswer]]:
        """Handle a request of a node. Returns answers, each with the node that it is for."""
        if self.is_over or request.round != self.round:
            return [(node, _round_over_answer(request))]
        last = self._written.get(node)
        if last is not None and request.serial <= last.serial:
            return [(node, last)] if request.serial == last.serial else []
        waiting = self._waiting.get(node)
        if waiting is not None and waiting.serial > request.serial:  # a stale request
            return []
        self._waiting.pop(node, None)
        if request.operation is StoreOperation.GET:
            return self._get(node, request)
        return self._write(node, request)

    def end(self) -> list[tuple[str, StoreAnswer]]:
        """Close the store, and return the answers for all waiting nodes."""
        self.is_over = True
        answers = [(node, _round_over_answer(request)) for node, request in self._waiting.items()]
        for table in (self._values, self._written, self._waiting, self._wanted):
            table.clear()
        return answers

    def _get(self, node: str, request: StoreRequest) -> list[tuple[str, StoreAnswer]]:
        missing = next((key for key in request.keys if key not in self._values), None)
        if missing is not None:
            self._waiting[node] = request
            self._wanted.setdefault(missing, {})[node] = None
            return []
        values = tuple([self._values[key] for key in request.keys])
        return [(node, _answer(request, values=values))]

    def _write(self, node: str, request: StoreRequest) -> list[tuple[str, StoreAnswer]]:
        amount, values = 0, request.values
        if request.operation is StoreOperation.ADD:
            before = self._values.get(request.keys[0], b"0") if request.keys else b""
            if not before.isdigit() or len(before) > DIGITS_MAX:
                return [(node, _answer(request, problem=f"the value at {request.keys} is not an integer"))]
            amount = min(int(before) + request.amount, NUMBER_MAX)
            values = (b"%d" % amount,)
        if len(values) != len(request.keys):
            text = f"there are {len(request.keys)} keys and {len(values)} values"
            return [(node, _answer(request, problem=text))]
        new = dict(zip(request.keys, values, strict=True))
        if not self._has_room(new):
            text = f"the store of this round is full: the limit is {KEYS_MAX} keys and {BYTES_MAX} bytes"
            return [(node, _answer(request, problem=text))]
        self._written[node] = _answer(request, amount=amount)
        for key, value in new.items():
            self._bytes += len(value) - len(self._values.get(key, b""))
            self._values[key] = value
        return [(node, self._written[node]), *self._wake(new)]

    def _wake(self, keys: dict[str, bytes]) -> list[tuple[str, StoreAnswer]]:
        """Answer the nodes that waited for these keys and are missing no others."""
        answers = []
        for key in keys:
            for node in self._wanted.pop(key, {}):
                request = self._waiting.pop(node, None)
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
