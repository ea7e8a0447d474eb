"""A node's blocking rendezvous calls (as in torchrun's elastic rendezvous), against a real lighthouse.

A round is one completed rendezvous: a fixed set of nodes that share a key-value store. When that set changes,
the round is canceled and the nodes join a new one.
"""

from __future__ import annotations

import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from procguard.client.rendezvous import lighthouse_rendezvous
from procguard.client.rendezvous.connect import connect
from procguard.client.rendezvous.lighthouse_rendezvous import LighthouseRendezvous, RoundCanceledError
from procguard.errors import (
    LighthouseRejected,
    LighthouseUnreachable,
    RendezvousClosed,
    RendezvousTimeout,
    UsageError,
)
from procguard.system.proc import process_name
from procguard.wire.messages import Cause, CauseKind
from procguard.wire.rendezvous_messages import RunEnd, RunLimits, StoreOperation
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY, Subprocess
from tests.harness.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

UP_TO_TWO_NODES = RunLimits(1, 2, 30.0, None)
PEER = """
import sys
import threading
from procguard.client.rendezvous.connect import connect
from procguard.wire.rendezvous_messages import RunLimits
limits = RunLimits(1, 2, float(sys.argv[3]), None)
node = connect(sys.argv[1], sys.argv[2], limits, lighthouse_source="a test")
over = threading.Event()
node.on_canceled(over.set)
while True:
    print(node.join().number, flush=True)
    over.wait()
    over.clear()
"""


@pytest.fixture
def address(lighthouse_address: str) -> str:
    return lighthouse_address


def node(
    address: str, run_id: str, limits: RunLimits = UP_TO_TWO_NODES, **options: object
) -> LighthouseRendezvous:
    return connect(address, run_id, limits, lighthouse_source="a test", **options)  # type: ignore[arg-type]


class Peer(Subprocess):
    """Another node, in a process of its own."""

    def __init__(self, address: str, run_id: str, last_call_s: float = 30.0) -> None:
        super().__init__([sys.executable, "-c", PEER, address, run_id, last_call_s], cwd=REPOSITORY)

    def joined(self) -> int:
        return int(self.stdout.readline())


def await_cancellation(local_node: LighthouseRendezvous) -> str:
    """Wait until the current round is canceled, and return the reason."""
    is_over = threading.Event()
    local_node.on_canceled(is_over.set)
    assert local_node.cancel_reason() or is_over.wait(DEADLINE_S)
    return local_node.cancel_reason()


@pytest.mark.core
def test_killing_a_node_cancels_the_round_and_its_pending_store_reads_and_the_survivor_rejoins(
    address: str,
) -> None:
    """Before the kill, the two nodes form a round whose store supports add, get, and timeouts."""
    local_node, peer = node(address, "death", local_world_size=3), Peer(address, "death")
    try:
        formed = local_node.join()
        assert peer.joined() == formed.number == 1
        assert formed.nodes[formed.group_rank].local_world_size == 3
        assert local_node.request_store(StoreOperation.ADD, ("n",), amount=2, timeout_s=DEADLINE_S) == ((), 2)
        assert local_node.request_store(StoreOperation.GET, ("n",), timeout_s=DEADLINE_S) == ((b"2",), 0)
        with pytest.raises(TimeoutError, match="no value for x within 0"):
            local_node.request_store(StoreOperation.GET, ("x",), timeout_s=0.01)
        with ThreadPoolExecutor() as pool:
            waits = pool.submit(local_node.request_store, StoreOperation.GET, ("x",), timeout_s=DEADLINE_S)
            peer.close()
            assert isinstance(waits.exception(DEADLINE_S), RoundCanceledError)
        assert await_cancellation(local_node) == f"{process_name(peer.pid)} was lost: killed by SIGKILL"
        assert local_node.join().number == 2
        local_node.finished()
        assert local_node.all_finished(DEADLINE_S)
    finally:
        peer.close()
        local_node.close("the test is over")


def test_worker_failures_restart_the_run_until_the_restart_limit_closes_the_rendezvous(address: str) -> None:
    local_node = node(address, "failures", RunLimits(1, 1, 0.0, 1))
    local_node.join()
    assert local_node.workers_failed("exit code 1")
    assert local_node.join().restart_count == 1
    assert not local_node.workers_failed("exit code 1")
    with pytest.raises(RendezvousClosed, match="reached: workers failed on ") as raised:
        local_node.join()
    assert not raised.value.succeeded
    local_node.leave()


def test_a_join_that_waits_for_more_nodes_raises_on_timeout_or_when_leave_is_called(address: str) -> None:
    local_node = node(address, "timeout", RunLimits(2, 2, 0.0, None), join_timeout_s=0.2)
    with pytest.raises(RendezvousTimeout, match="too few nodes: 1 of 2"):
        local_node.join()
    with ThreadPoolExecutor() as pool:
        local_node._options = local_node._options._replace(join_timeout_s=DEADLINE_S)
        waits = pool.submit(local_node.join)
        local_node.leave()
        assert isinstance(waits.exception(DEADLINE_S), RendezvousClosed)


def test_join_raises_after_the_lighthouse_has_confirmed_that_this_node_left(address: str) -> None:
    local_node = node(address, "left", RunLimits(2, 2, 0.0, None))
    local_node.leave()
    local_node._observer.on_evicted(0, local_node._membership.incarnation, Cause(CauseKind.LEFT))
    with ThreadPoolExecutor() as pool:
        try:
            assert isinstance(pool.submit(local_node.join).exception(DEADLINE_S), RendezvousClosed)
        finally:
            local_node._error = TimeoutError()  # ends a join that loops


def test_join_raises_lighthouse_rejected_if_min_nodes_exceeds_max_nodes(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lighthouse_rendezvous, "REJECTION_RETRY_S", 0.0)
    local_node = node(address, "refusal", RunLimits(2, 1, 0.0, None))
    with pytest.raises(LighthouseRejected, match="--nnodes 2:1"):
        local_node.join()
    local_node.leave()


def test_a_node_evicted_while_suspended_by_sigstop_joins_a_new_round_after_sigcont(address: str) -> None:
    """The other node continues in a round of its own while the suspended node is evicted."""
    local_node, peer = node(address, "stopped"), Peer(address, "stopped")
    try:
        local_node.join()
        peer.joined()
        peer.send_signal(signal.SIGSTOP)
        assert "was lost: process stopped (SIGSTOP)" in await_cancellation(local_node)
        assert local_node.join().number == 2
        peer.send_signal(signal.SIGCONT)
        assert "is waiting to join" in await_cancellation(local_node)
        assert local_node.join().number == peer.joined() == 3
    finally:
        peer.close()
        local_node.leave()


def test_no_round_forms_without_node_0_if_node_0_is_the_master_address(address: str) -> None:
    """``join`` times out although the minimum number of nodes is present, and succeeds once node 0 joins."""
    limits = RunLimits(1, 2, 0.0, None)
    local_node = node(address, "node-0", limits, node_rank=1, is_shared=False, join_timeout_s=0.2)
    with pytest.raises(RendezvousTimeout, match="node 0 is missing"):
        local_node.join()
    local_node._options = local_node._options._replace(join_timeout_s=DEADLINE_S)
    with ThreadPoolExecutor() as pool:
        waits = pool.submit(local_node.join)
        peer = Peer(address, "node-0", last_call_s=0.0)
        try:
            assert len(waits.result(DEADLINE_S).nodes) == 2
        finally:
            peer.close()
            local_node.leave()


def test_connect_raises_for_a_placeholder_run_id_a_malformed_address_or_a_closed_port(address: str) -> None:
    with pytest.raises(UsageError, match="--rdzv-id"):
        node(address, "none")
    with pytest.raises(UsageError, match="a test: 'host:port' is not an address"):
        node("host:port", "run")
    port = reserve_ports()
    with pytest.raises(LighthouseUnreachable, match="nothing is listening on port"):
        node(f"127.0.0.1:{port}", "run", connect_timeout_s=0.2)


@pytest.mark.parametrize("has_ended", [True, False])
def test_a_node_that_leaves_reports_the_end_of_its_run_only_if_it_has_ended(
    address: str, has_ended: bool
) -> None:
    local_node, ends = node(address, f"ended-{has_ended}", RunLimits(1, 1, 0.0, None)), []
    local_node.on_run_ended = ends.append
    local_node.join()
    if has_ended:
        local_node.finished()
        assert local_node.all_finished(DEADLINE_S)
        local_node.close("all workers succeeded")
    local_node.leave()
    assert ends == [RunEnd.SUCCEEDED] * has_ended
