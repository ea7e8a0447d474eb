"""Healing under network faults, with real transports and a real ring in one process.

``Table`` replaces the lighthouse and forms one quorum per step. Each transfer passes through a proxy
(``Line``) that can reset the connection, stall or corrupt a byte. In each case the other replicas commit the
step, no replica loads invalid state, and the joining replica heals in the next step.
"""

from __future__ import annotations

import re
import socket
import struct
import threading
import urllib.parse
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import timedelta
from typing import Any, NamedTuple

import numpy as np
import pytest

from procguard.adapters.collective import RingProcessGroup
from procguard.client.checkpoint.stream import SENT_BYTES
from procguard.client.checkpoint.transport import HTTPTransport
from procguard.client.step.replica import Replica, StepOptions, WorldSizeMode
from procguard.errors import UnsupportedState
from procguard.wire.messages import Participant, Quorum
from tests.client.fakes import DEADLINE_S, FakeMembership, quorum

LONG = timedelta(seconds=60)  # expires only if something is broken
ENDLESS = timedelta(hours=1)  # a test that waits for this fails at its own deadline
SHORT = timedelta(seconds=6)  # the stalled-transfer test waits for half of this
STATE_BYTES = 3 * SENT_BYTES
BLOW_BYTES = SENT_BYTES + (SENT_BYTES >> 1)
"""The fault is injected after this many bytes."""
PIECE_BYTES = 1 << 16
HANG_UP = struct.pack("ii", 1, 0)
"""SO_LINGER: closing sends a reset."""

RULES = StepOptions(
    min_replica_size=1,
    use_async_quorum=True,
    world_size_mode=WorldSizeMode.DYNAMIC,
    init_sync=True,
    timeout=LONG,
    quorum_timeout=LONG,
    quorum_retries=0,
    max_retries=None,
)

Blow = Callable[["Line", bytes], bytes | None]


class Line:
    """A TCP proxy to a healing source. ``blow`` runs once and returns the bytes to forward, or None."""

    def __init__(self) -> None:
        self.blow: Blow | None = None
        self.passed_bytes = 0
        self._listening = socket.create_server(("127.0.0.1", 0))
        self._open: list[socket.socket] = []
        self._threads: list[threading.Thread] = []

    def lead_to(self, url: str) -> str:
        """Return the URL that reaches ``url`` through this proxy."""
        parts = urllib.parse.urlsplit(url)
        if not self._threads:
            self._begin(self._accept, ("127.0.0.1", parts.port))
        port = self._listening.getsockname()[1]
        return parts._replace(netloc=f"127.0.0.1:{port}").geturl()

    def _begin(self, work: Callable[..., None], *arguments: Any) -> None:
        self._threads.append(threading.Thread(target=work, args=arguments))
        self._threads[-1].start()

    def _accept(self, source: tuple[str, int]) -> None:
        with suppress(OSError):  # closed
            while True:
                here, _ = self._listening.accept()
                there = socket.create_connection(source)
                self._open += [here, there]
                self._begin(self._carry, here, there, False)
                self._begin(self._carry, there, here, True)

    def _carry(self, origin: socket.socket, target: socket.socket, is_state: bool) -> None:
        with suppress(OSError):  # either end disconnected, or the proxy is closed
            while piece := origin.recv(PIECE_BYTES):
                if is_state:
                    self.passed_bytes += len(piece)
                    changed = self._struck(piece)
                    if changed is None:
                        return
                    piece = changed
                target.sendall(piece)
            target.shutdown(socket.SHUT_WR)

    def _struck(self, piece: bytes) -> bytes | None:
        if self.blow is None or self.passed_bytes < BLOW_BYTES:
            return piece
        blow, self.blow = self.blow, None
        return blow(self, piece)

    def cut(self, piece: bytes) -> None:
        for end in self._open:
            end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, HANG_UP)
            end.shutdown(socket.SHUT_RD)  # wakes a blocked reader
            end.close()

    def fall_silent(self, piece: bytes) -> None:
        """Stop forwarding, but keep the connections open."""

    def change_a_byte(self, piece: bytes) -> bytes:
        return bytes([piece[0] ^ 1]) + piece[1:]

    def close(self) -> None:
        for end in (self._listening, *self._open):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()
        for thread in self._threads:
            thread.join(DEADLINE_S)


class LinedTransport(HTTPTransport):
    """A transport that peers reach through a ``Line``."""

    def __init__(self, timeout: timedelta) -> None:
        super().__init__(timeout)
        self.line = Line()

    def metadata(self) -> str:
        return self.line.lead_to(super().metadata())

    def shutdown(self, wait: bool = True) -> None:
        self.line.close()
        super().shutdown(wait)


class Table:
    """Forms a quorum as soon as all replicas in ``seated`` have requested one."""

    def __init__(self) -> None:
        self.seated: tuple[str, ...] = ()
        self._asked: dict[str, Participant] = {}
        self._formed: list[Quorum] = []
        self._changed = threading.Condition()

    def quorum(self, asks: Participant) -> Quorum:
        with self._changed:
            self._asked[asks.replica_id] = asks
            mine = len(self._formed)
            if self._asked.keys() >= set(self.seated):
                self._formed.append(quorum(mine + 1, *self._asked.values()))
                self._asked.clear()
                self._changed.notify_all()
            assert self._changed.wait_for(lambda: len(self._formed) > mine, DEADLINE_S)
            return self._formed[mine]


class Seat(FakeMembership):
    def __init__(self, name: str, table: Table) -> None:
        super().__init__(name)
        self._table = table

    def quorum(self, asks: Participant, timeout_s: float, *, goes_on: bool = False) -> Quorum:
        return self._table.quorum(asks)


class Outcome(NamedTuple):
    committed: bool
    gradient: float
    """The averaged gradient. Each replica contributes 1."""
    source: int | None


class Healing:
    """Replicas by name, each starting at a given step."""

    def __init__(self, **rules: Any) -> None:
        self._rules = RULES._replace(**rules)
        self._stack = ExitStack()
        self._pool = self._stack.enter_context(ThreadPoolExecutor(8))
        self.table = Table()
        self.replicas: dict[str, Replica] = {}
        self.weights: dict[str, Any] = {}
        self.lines: dict[str, Line] = {}
        self.loads = 0

    def add(self, name: str, step: int) -> None:
        """Add a replica whose weights all equal its step."""
        timeout = self._rules.timeout
        transport = LinedTransport(timeout)
        self.weights[name] = np.full(STATE_BYTES // 8, step, np.int64)

        def load(weights: Any) -> None:
            self.loads += 1
            self.weights[name] = weights

        replica = Replica(
            self._rules,
            name,
            "127.0.0.1",
            RingProcessGroup(timeout),
            transport,
            load,
            lambda: self.weights[name],
            lambda hears: Seat(name, self.table),  # type: ignore[arg-type, return-value]  # as much as a Replica asks of it
        )
        if step:
            replica.load_state_dict({"step": step, "batches_committed": step, "committed_in": 1})
        self.replicas[name], self.lines[name] = replica, transport.line
        self._stack.callback(replica.shutdown, wait=False)

    def step(self, *names: str) -> dict[str, Any]:
        """Run one step on these replicas, and return the outcome or exception of each."""
        self.table.seated = names
        running = {name: self._pool.submit(self._step, self.replicas[name]) for name in names}
        outcomes = {name: future.exception(DEADLINE_S) or future.result() for name, future in running.items()}
        for name, outcome in outcomes.items():
            if isinstance(outcome, Outcome) and outcome.committed:
                self.weights[name] += 1
        return outcomes

    @staticmethod
    def _step(replica: Replica) -> Outcome:
        replica.start_quorum()
        gradient = np.ones(4)
        replica.allreduce(gradient).wait()
        committed = replica.should_commit()
        return Outcome(committed, float(gradient[0]), replica._plan().source)

    def all_hold(self, step: int, *names: str) -> bool:
        return all(
            self.replicas[name].current_step() == step and (self.weights[name] == step).all()
            for name in names
        )

    def close(self) -> None:
        self._stack.close()


@pytest.fixture
def stages() -> Iterator[Callable[..., Healing]]:
    with ExitStack() as stack:

        def make(rules: dict[str, Any] | None = None, **steps: int) -> Healing:
            stage = Healing(**(rules or {}))
            stack.callback(stage.close)
            for name, step in steps.items():
                stage.add(name, step)
            return stage

        yield make


@pytest.mark.parametrize(
    ("blow", "timeout", "said"),
    [
        (Line.cut, LONG, r"reset|ended in the middle"),
        (Line.change_a_byte, LONG, r"checksum of buffer 0 does not match"),
        (Line.fall_silent, SHORT, r"no progress for 3 s"),
    ],
    ids=["cut off", "corrupted", "black hole"],
)
def test_a_failed_transfer_is_retried_from_another_source(
    stages: Callable[..., Healing],
    caplog: pytest.LogCaptureFixture,
    blow: Blow,
    timeout: timedelta,
    said: str,
) -> None:
    stage = stages({"timeout": timeout}, a=5, b=5, c=0)
    stage.lines["a"].blow = blow
    outcomes = stage.step("a", "b", "c")
    assert outcomes == {
        "a": Outcome(True, 1.0, None),
        "b": Outcome(True, 1.0, None),
        "c": Outcome(False, 1.0, 0),
    }, "the step goes on without the newcomer"
    (line,) = [record.getMessage() for record in caplog.records if "Healing from a failed" in record.message]
    assert re.search(said, line), line
    assert stage.loads == 0
    assert stage.all_hold(6, "a", "b")
    assert stage.all_hold(0, "c")
    outcomes = stage.step("a", "b", "c")
    assert outcomes["c"] == Outcome(True, 1.0, 1), "from another source"
    assert stage.all_hold(7, "a", "b", "c")


@pytest.mark.parametrize(
    ("sources", "healed_from"),
    [(("a",), [0, 0]), (("a", "b"), [0, 1])],
    ids=["of one source", "of two sources"],
)
def test_two_replicas_heal_concurrently(
    stages: Callable[..., Healing], sources: tuple[str, ...], healed_from: list[int]
) -> None:
    stage = stages(**dict.fromkeys(sources, 5), y=0, z=2)
    outcomes = stage.step(*sources, "y", "z")
    assert [outcome.committed for outcome in outcomes.values()] == [True] * len(outcomes)
    assert [outcome.gradient for outcome in outcomes.values()] == [1.0] * len(outcomes)
    assert [outcomes[name].source for name in ("y", "z")] == healed_from
    assert stage.all_hold(6, *outcomes)
    assert stage.step(*outcomes) == dict.fromkeys(outcomes, Outcome(True, 1.0, None))


SPARES = {"world_size_mode": WorldSizeMode.FIXED_WITH_SPARES}


@pytest.mark.parametrize(
    ("rules", "ranks"),
    [
        pytest.param({}, [0, 1, None], id="async"),
        pytest.param({"use_async_quorum": False}, [0, 1, 2], id="sync"),
        pytest.param({"min_replica_size": 1, **SPARES}, [0, None, None], id="async, spares"),
        pytest.param(
            {"min_replica_size": 2, "use_async_quorum": False, **SPARES}, [0, 1, None], id="sync, spares"
        ),
    ],
)
def test_replicas_agree_on_the_participants_in_each_mode(
    stages: Callable[..., Healing], rules: dict[str, Any], ranks: list[int | None]
) -> None:
    """Each participant contributes 1, so the average is 1, and every replica commits the step."""
    stage = stages(rules, a=5, b=5, c=0)
    outcomes = stage.step("a", "b", "c")
    assert [replica.participating_rank() for replica in stage.replicas.values()] == ranks
    contributing = [rank for rank in ranks if rank is not None]
    assert {replica.num_participants() for replica in stage.replicas.values()} == {len(contributing)}
    assert {(outcome.committed, outcome.gradient) for outcome in outcomes.values()} == {(True, 1.0)}
    assert stage.all_hold(6, "a", "b", "c")
    assert len({replica.batches_committed() for replica in stage.replicas.values()}) == 1


@pytest.mark.parametrize("init_sync", [True, False])
def test_init_sync_controls_weight_sync(stages: Callable[..., Healing], init_sync: bool) -> None:
    stage = stages({"init_sync": init_sync, "min_replica_size": 3}, a=0, b=0, c=0)
    for number, name in enumerate("abc"):
        stage.weights[name] += 100 * number
    outcomes = stage.step("a", "b", "c")
    assert {(outcome.committed, outcome.gradient) for outcome in outcomes.values()} == {(True, 1.0)}
    firsts = [int(stage.weights[name][0]) for name in "abc"]
    assert firsts == ([1, 1, 1] if init_sync else [1, 101, 201])


def test_unsupported_state_raises_on_the_source_and_blocks_no_peer(
    stages: Callable[..., Healing],
) -> None:
    stage = stages({"timeout": ENDLESS}, a=5, b=5, c=0)
    stage.weights["a"] = {"layers": [{"hook": object()}]}
    outcomes = stage.step("a", "b", "c")
    assert isinstance(outcomes["a"], UnsupportedState)
    path = "state['user']['default']['layers'][0]['hook']: object of type builtins.object"
    assert str(outcomes["a"]).startswith(path)
    assert [outcomes[name].committed for name in "bc"] == [False, False]
    assert stage.step("b", "c") == {"b": Outcome(True, 1.0, None), "c": Outcome(True, 1.0, 0)}
    assert stage.all_hold(6, "b", "c")
