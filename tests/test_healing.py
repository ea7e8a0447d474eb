"""Healing, in which a replica that is behind loads the state of an up-to-date replica, called the source.

The replicas run as threads of one process, with real HTTP state transfers and a real ring all-reduce. A fake
lighthouse forms one quorum per step.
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
from procguard.client.healing.stream import SEND_CHUNK_BYTES
from procguard.client.healing.transport import HTTPTransport
from procguard.client.step.replica import Replica, StepOptions, WorldSizeMode
from procguard.errors import UnsupportedState
from procguard.wire.messages import Participant, Quorum
from tests.client.fakes import FakeMembership, quorum
from tests.harness.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

LONG = timedelta(seconds=2 * DEADLINE_S)  # expires only if something is broken
ENDLESS = timedelta(hours=1)  # longer than the deadline of any test
SHORT = timedelta(seconds=6)  # the stalled-transfer test waits for half of this timeout
STATE_BYTES = 3 * SEND_CHUNK_BYTES
FAULT_AT_BYTES = SEND_CHUNK_BYTES + (SEND_CHUNK_BYTES >> 1)
"""The fault is injected after this many bytes."""
CHUNK_BYTES = 1 << 16
RESET_ON_CLOSE = struct.pack("ii", 1, 0)
"""An ``SO_LINGER`` value that makes ``close`` send a TCP reset."""

STEP_OPTIONS = StepOptions(
    min_replica_size=1,
    use_async_quorum=True,
    world_size_mode=WorldSizeMode.DYNAMIC,
    init_sync=True,
    timeout=LONG,
    quorum_timeout=LONG,
    quorum_retries=0,
    max_retries=None,
)

Fault = Callable[["Proxy", bytes], bytes | None]


class Proxy:
    """A TCP proxy in front of a healing source, which can reset, stall or corrupt a state transfer.

    ``fault`` runs once, mid-transfer. It returns the bytes to forward, or None to stop forwarding.
    """

    def __init__(self) -> None:
        self.fault: Fault | None = None
        self.passed_bytes = 0
        self._listening = socket.create_server(("127.0.0.1", 0))
        self._open: list[socket.socket] = []
        self._threads: list[threading.Thread] = []

    def proxied_url(self, url: str) -> str:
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
        with suppress(OSError):  # raised when the proxy is closed
            while True:
                downstream, _ = self._listening.accept()
                upstream = socket.create_connection(source)
                self._open += [downstream, upstream]
                self._begin(self._forward, downstream, upstream, False)
                self._begin(self._forward, upstream, downstream, True)

    def _forward(self, origin: socket.socket, target: socket.socket, is_state: bool) -> None:
        with suppress(OSError):  # either end disconnected, or the proxy is closed
            while chunk := origin.recv(CHUNK_BYTES):
                if is_state:
                    self.passed_bytes += len(chunk)
                    changed = self._with_fault(chunk)
                    if changed is None:
                        return
                    chunk = changed
                target.sendall(chunk)
            target.shutdown(socket.SHUT_WR)

    def _with_fault(self, chunk: bytes) -> bytes | None:
        if self.fault is None or self.passed_bytes < FAULT_AT_BYTES:
            return chunk
        fault, self.fault = self.fault, None
        return fault(self, chunk)

    def cut(self, chunk: bytes) -> None:
        for end in self._open[-2:]:  # the earlier connections compared the states, and have ended
            end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
            end.shutdown(socket.SHUT_RD)  # wakes a blocked reader
            end.close()

    def stall(self, chunk: bytes) -> None:
        """Stop forwarding, but keep the connections open."""

    def change_a_byte(self, chunk: bytes) -> bytes:
        return bytes([chunk[0] ^ 1]) + chunk[1:]

    def close(self) -> None:
        for end in (self._listening, *self._open):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()
        for thread in self._threads:
            thread.join(DEADLINE_S)


class ProxiedTransport(HTTPTransport):
    """A transport that peers reach through a ``Proxy``."""

    def __init__(self, timeout: timedelta) -> None:
        super().__init__(timeout)
        self.proxy = Proxy()

    def metadata(self) -> str:
        return self.proxy.proxied_url(super().metadata())

    def shutdown(self, wait: bool = True) -> None:
        self.proxy.close()
        super().shutdown(wait)


class FakeLighthouse:
    """Forms a quorum as soon as all replicas in ``expected_members`` have requested one."""

    def __init__(self) -> None:
        self.expected_members: tuple[str, ...] = ()
        self._requests: dict[str, Participant] = {}
        self._formed: list[Quorum] = []
        self._changed = threading.Condition()

    def quorum(self, asks: Participant) -> Quorum:
        with self._changed:
            self._requests[asks.replica_id] = asks
            mine = len(self._formed)
            if self._requests.keys() >= set(self.expected_members):
                self._formed.append(quorum(mine + 1, *self._requests.values()))
                self._requests.clear()
                self._changed.notify_all()
            assert self._changed.wait_for(lambda: len(self._formed) > mine, DEADLINE_S)
            return self._formed[mine]


class FakeLighthouseClient(FakeMembership):
    def __init__(self, name: str, lighthouse: FakeLighthouse) -> None:
        super().__init__(name)
        self._lighthouse = lighthouse

    def quorum(self, asks: Participant, timeout_s: float, *, can_reuse: bool = False) -> Quorum:
        return self._lighthouse.quorum(asks)


class Outcome(NamedTuple):
    committed: bool
    gradient: float
    """The averaged gradient. Each replica contributes 1."""
    source: int | None
    """The index of the replica that this one healed from, or None if it did not heal."""


class Replicas:
    """Replicas by name, each starting at a given step."""

    def __init__(self, **step_options: Any) -> None:
        self._options = STEP_OPTIONS._replace(**step_options)
        self._stack = ExitStack()
        self._pool = self._stack.enter_context(ThreadPoolExecutor(8))
        self.lighthouse = FakeLighthouse()
        self.replicas: dict[str, Replica] = {}
        self.weights: dict[str, Any] = {}
        self.proxies: dict[str, Proxy] = {}
        self.loads = 0

    def add(self, name: str, step: int) -> None:
        """Add a replica whose weights all equal its step."""
        timeout = self._options.timeout
        transport = ProxiedTransport(timeout)
        self.weights[name] = np.full(STATE_BYTES // 8, step, np.int64)

        def load(weights: Any) -> None:
            self.loads += 1
            self.weights[name] = weights

        replica = Replica(
            self._options,
            name,
            "127.0.0.1",
            RingProcessGroup(timeout),
            transport,
            load,
            lambda: self.weights[name],
            lambda observer: FakeLighthouseClient(name, self.lighthouse),  # type: ignore[arg-type, return-value]  # a partial fake
        )
        if step:
            replica.load_state_dict({"step": step, "batches_committed": step, "committed_in": 1})
        self.replicas[name], self.proxies[name] = replica, transport.proxy
        self._stack.callback(replica.shutdown, wait=False)

    def step(self, *names: str) -> dict[str, Any]:
        """Run one step on these replicas, and return the outcome or exception of each."""
        self.lighthouse.expected_members = names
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

    def are_at_step(self, step: int, *names: str) -> bool:
        return all(
            self.replicas[name].current_step() == step and (self.weights[name] == step).all()
            for name in names
        )

    def close(self) -> None:
        self._stack.close()


@pytest.fixture
def make_job() -> Iterator[Callable[..., Replicas]]:
    """Yield a factory that takes overrides of the step options, and each replica's initial step by name."""
    with ExitStack() as stack:

        def make(step_options: dict[str, Any] | None = None, **steps: int) -> Replicas:
            job = Replicas(**(step_options or {}))
            stack.callback(job.close)
            for name, step in steps.items():
                job.add(name, step)
            return job

        yield make


@pytest.mark.subset("corrupted")
@pytest.mark.core
@pytest.mark.parametrize(
    ("fault", "timeout", "expected_log_pattern"),
    [
        (Proxy.cut, LONG, r"reset|ended in the middle"),
        (Proxy.change_a_byte, LONG, r"checksum of buffer 0 does not match"),
        (Proxy.stall, SHORT, r"no progress for 3 s"),
    ],
    ids=["cut off", "corrupted", "black hole"],
)
def test_a_failed_state_transfer_is_retried_from_another_source_in_the_next_step(
    make_job: Callable[..., Replicas],
    caplog: pytest.LogCaptureFixture,
    fault: Fault,
    timeout: timedelta,
    expected_log_pattern: str,
) -> None:
    """A proxy resets, corrupts or stalls the first transfer.

    The healing replica loads none of that state, and the other replicas commit the step without it.
    """
    job = make_job({"timeout": timeout}, a=5, b=5, c=0)
    job.proxies["a"].fault = fault
    outcomes = job.step("a", "b", "c")
    assert outcomes == {
        "a": Outcome(True, 1.0, None),
        "b": Outcome(True, 1.0, None),
        "c": Outcome(False, 1.0, 0),
    }, "the step commits without the joining replica"
    (message,) = [
        record.getMessage() for record in caplog.records if "Healing from a failed" in record.message
    ]
    assert re.search(expected_log_pattern, message), message
    assert job.loads == 0
    assert job.are_at_step(6, "a", "b")
    assert job.are_at_step(0, "c")
    outcomes = job.step("a", "b", "c")
    assert outcomes["c"] == Outcome(True, 1.0, 1), "it heals from the other source"
    assert job.are_at_step(7, "a", "b", "c")


@pytest.mark.parametrize(
    ("sources", "expected_source_indices"),
    [(("a",), [0, 0]), (("a", "b"), [0, 1])],
    ids=["one source", "two sources"],
)
def test_two_replicas_heal_in_the_same_step_from_different_sources_if_available(
    make_job: Callable[..., Replicas], sources: tuple[str, ...], expected_source_indices: list[int]
) -> None:
    job = make_job(**dict.fromkeys(sources, 5), y=0, z=2)
    outcomes = job.step(*sources, "y", "z")
    assert [outcome.committed for outcome in outcomes.values()] == [True] * len(outcomes)
    assert [outcome.gradient for outcome in outcomes.values()] == [1.0] * len(outcomes)
    assert [outcomes[name].source for name in ("y", "z")] == expected_source_indices
    assert job.are_at_step(6, *outcomes)
    assert job.step(*outcomes) == dict.fromkeys(outcomes, Outcome(True, 1.0, None))


SPARES = {"world_size_mode": WorldSizeMode.FIXED_WITH_SPARES}


@pytest.mark.parametrize(
    ("step_options", "expected_participating_ranks"),
    [
        pytest.param({}, [0, 1, None], id="async"),
        pytest.param({"use_async_quorum": False}, [0, 1, 2], id="sync"),
        pytest.param({"min_replica_size": 1, **SPARES}, [0, None, None], id="async, spares"),
        pytest.param(
            {"min_replica_size": 2, "use_async_quorum": False, **SPARES}, [0, 1, None], id="sync, spares"
        ),
    ],
)
def test_healing_and_spare_replicas_are_left_out_of_the_gradient_average_as_configured(
    make_job: Callable[..., Replicas],
    step_options: dict[str, Any],
    expected_participating_ranks: list[int | None],
) -> None:
    """One of three replicas heals. All three must agree on the number of contributors and commit the step.

    The healing replica contributes gradients only with ``use_async_quorum=False``. With
    ``FIXED_WITH_SPARES``, only ``min_replica_size`` replicas contribute, and the rest are spares.
    """
    job = make_job(step_options, a=5, b=5, c=0)
    outcomes = job.step("a", "b", "c")
    assert [replica.participating_rank() for replica in job.replicas.values()] == expected_participating_ranks
    contributing = [rank for rank in expected_participating_ranks if rank is not None]
    assert {replica.num_participants() for replica in job.replicas.values()} == {len(contributing)}
    assert {(outcome.committed, outcome.gradient) for outcome in outcomes.values()} == {(True, 1.0)}
    assert job.are_at_step(6, "a", "b", "c")
    assert len({replica.batches_committed() for replica in job.replicas.values()}) == 1


@pytest.mark.parametrize("init_sync", [True, False])
def test_replicas_with_different_initial_weights_are_synchronized_only_with_init_sync(
    make_job: Callable[..., Replicas], init_sync: bool
) -> None:
    job = make_job({"init_sync": init_sync, "min_replica_size": 3}, a=0, b=0, c=0)
    for number, name in enumerate("abc"):
        job.weights[name] += 100 * number
    outcomes = job.step("a", "b", "c")
    assert {(outcome.committed, outcome.gradient) for outcome in outcomes.values()} == {(True, 1.0)}
    firsts = [int(job.weights[name][0]) for name in "abc"]
    assert firsts == ([1, 1, 1] if init_sync else [1, 101, 201])


def test_unserializable_state_raises_on_the_source_and_blocks_no_peer(
    make_job: Callable[..., Replicas],
) -> None:
    job = make_job({"timeout": ENDLESS}, a=5, b=5, c=0)
    job.weights["a"] = {"layers": [{"hook": object()}]}
    outcomes = job.step("a", "b", "c")
    assert isinstance(outcomes["a"], UnsupportedState)
    path = "state['user']['default']['layers'][0]['hook']: object of type builtins.object"
    assert str(outcomes["a"]).startswith(path)
    assert [outcomes[name].committed for name in "bc"] == [False, False]
    assert job.step("b", "c") == {"b": Outcome(True, 1.0, None), "c": Outcome(True, 1.0, 0)}
    assert job.are_at_step(6, "b", "c")


@pytest.mark.parametrize("is_readable", [True, False])
def test_a_replica_that_has_the_weights_downloads_them_only_if_it_cannot_read_its_own(
    make_job: Callable[..., Replicas], is_readable: bool
) -> None:
    job = make_job({"use_async_quorum": False}, a=5, b=0)
    job.weights["b"] += 5
    if not is_readable:
        del job.weights["b"]
    assert all(each.committed for each in job.step("a", "b").values()) and job.are_at_step(6, "a", "b")
    assert (job.proxies["a"].passed_bytes < STATE_BYTES) == is_readable
