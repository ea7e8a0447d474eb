"""The allreduce of ``RingProcessGroup`` on NumPy arrays: its results, and its errors if a rank fails."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from typing import Any

import numpy as np
import pytest

from procguard.adapters.collective import RingProcessGroup
from procguard.adapters.collective.links import Links, QuorumConfig
from procguard.adapters.collective.ring import Payload, Ring, new_pool
from procguard.errors import CollectiveAborted, CollectiveError, CollectiveTimeout
from procguard.system.wakeup import Wakeup
from tests.adapters.ranks import LONG, assert_works
from tests.adapters.ring_ranks import Ranks, error_of
from tests.harness.waiting import DEADLINE_S

DTYPES = ["float16", "float32", "float64", "int32", "int64"]
EXPECTED = {
    "sum": lambda arrays: np.sum(arrays, axis=0, dtype=arrays[0].dtype),
    "avg": lambda arrays: np.sum(arrays, axis=0, dtype=arrays[0].dtype) // len(arrays),
    "max": lambda arrays: np.max(arrays, axis=0),
    "min": lambda arrays: np.min(arrays, axis=0),
}


@pytest.fixture
def ranks() -> Iterator[Ranks]:
    with Ranks() as ranks:
        yield ranks


@pytest.mark.parametrize("op", ["sum", "avg", "max", "min"])
@pytest.mark.parametrize("world_size", [1, 2, 3, 5])
def test_allreduce_matches_numpy_for_every_op_dtype_and_array_shape(
    ranks: Ranks, world_size: int, op: str
) -> None:
    groups = ranks.connected(world_size)
    random = np.random.default_rng(7)
    shapes = [(1,), (0,), (2,), (7, 3), (), (1001,)]
    # The inputs are multiples of 60, so their sums and averages are exact even in float16.
    inputs = [[random.integers(0, 20, shape) * 60 for shape in shapes * 5] for _ in groups]
    dtypes = DTYPES * len(shapes)
    buffers = [[np.asarray(a, d) for a, d in zip(own, dtypes, strict=True)] for own in inputs]
    expected = [EXPECTED[op]([buffers[rank][i] for rank in range(world_size)]) for i in range(len(dtypes))]
    assert ranks.reduce(groups, buffers, op) == [True] * world_size
    for own in buffers:
        for array, wanted in zip(own, expected, strict=True):
            np.testing.assert_array_equal(array, wanted)


@pytest.mark.parametrize("world_size", [2, 3, 5])
def test_all_ranks_get_bitwise_identical_results(ranks: Ranks, world_size: int) -> None:
    groups = ranks.connected(world_size)
    random = np.random.default_rng(11)
    buffers = [[random.normal(size=1237).astype(np.float32), random.normal(size=5)] for _ in groups]
    expected = [np.mean([own[i] for own in buffers], axis=0) for i in range(2)]
    assert ranks.reduce(groups, buffers, "avg") == [True] * world_size
    for i in range(2):
        assert len({own[i].tobytes() for own in buffers}) == 1
        np.testing.assert_allclose(buffers[0][i], expected[i], rtol=1e-4, atol=1e-6)


def test_average_of_integers_rounds_down(ranks: Ranks) -> None:
    buffers = [[np.array([3, -3])], [np.array([0, 0])]]
    ranks.reduce(ranks.connected(2), buffers, "avg")
    assert buffers[0][0].tolist() == buffers[1][0].tolist() == [1, -2]


def test_nonfinite_values_propagate_without_an_error(ranks: Ranks) -> None:
    buffers = [[np.array([np.inf, 1e308])], [np.array([-np.inf, 1e308])]]
    assert ranks.reduce(ranks.connected(2), buffers) == [True, True]
    assert np.isnan(buffers[0][0][0]) and np.isposinf(buffers[0][0][1])


def test_large_buffers_do_not_deadlock(ranks: Ranks) -> None:
    groups = ranks.connected(3)
    buffers = [[np.full(1 << 20, rank + 0.5)] for rank in range(3)]
    assert ranks.reduce(groups, buffers) == [True] * 3
    assert all((own[0] == 4.5).all() for own in buffers)


def test_non_contiguous_buffers_are_reduced_in_place(ranks: Ranks) -> None:
    groups = ranks.connected(2)
    whole = [np.arange(24.0).reshape(4, 6) for _ in groups]
    assert ranks.reduce(groups, [[w[::2, ::3], w.T[1:2]] for w in whole]) == [True, True]
    wanted = np.arange(24.0).reshape(4, 6)
    wanted[::2, ::3] *= 2
    wanted[:, 1] *= 2
    for w in whole:
        np.testing.assert_array_equal(w, wanted)


@pytest.mark.parametrize("buffers", [[], [np.empty(0)]])
def test_empty_buffers_are_accepted(ranks: Ranks, buffers: list[Any]) -> None:
    groups = ranks.connected(3)
    assert ranks.reduce(groups, [buffers] * 3) == [True] * 3
    assert_works(ranks, groups)


@pytest.mark.parametrize(
    ("buffers", "op", "pattern"),
    [
        ([np.ones(12)], "sum", "sum of 12 float64.*sum of 10 float64|sum of 10 float64.*sum of 12 float64"),
        ([np.ones(10, np.int32)], "sum", "10 int32.*10 float64|10 float64.*10 int32"),
        ([np.ones(10)], "max", "max of 10.*sum of 10|sum of 10.*max of 10"),
        ([np.ones((2, 5))], "sum", "same shapes"),
        ([np.ones(4), np.ones(6)], "sum", "same shapes"),
        ([], "sum", "of 0 .*of 10|of 10 .*of 0"),
        ([np.ones(300_000)], "sum", "of 300000 .*of 10|of 10 .*of 300000"),
    ],
)
def test_allreduce_fails_on_both_ranks_if_they_pass_different_shapes_dtypes_or_ops(
    ranks: Ranks, buffers: list[Any], op: str, pattern: str
) -> None:
    first, second = groups = ranks.connected(2)
    mine = np.ones(10)
    futures = [first.allreduce([mine]).get_future(), second.allreduce(buffers, op).get_future()]
    for future in futures:
        error = error_of(future)
        assert isinstance(error, CollectiveError)
        with pytest.raises(CollectiveError, match=pattern):
            raise error
    assert (mine == 1).all() and all((buffer == 1).all() for buffer in buffers)
    ranks.configure(groups, 2)
    assert_works(ranks, groups)


def test_the_allreduce_future_times_out_on_a_missing_peer_even_if_wait_is_never_called(ranks: Ranks) -> None:
    first, second = ranks.connected(2, timeout=timedelta(milliseconds=50))
    error = error_of(first.allreduce([np.ones(2)]).get_future())
    assert isinstance(error, CollectiveTimeout)
    assert f"rank 1 ({second.handle()}) to send in step 1 of 2" in str(error)


def test_pending_allreduces_fail_with_a_connection_closed_error_when_a_peer_shuts_down(ranks: Ranks) -> None:
    """The inputs stay unchanged, and the remaining ranks can form a new ring."""
    groups = ranks.connected(3, quorum_id=9)
    mine = [np.ones(5), np.ones(5)]
    works = [groups[rank].allreduce([mine[rank]]) for rank in range(2)]
    groups[2].shutdown()
    for rank, work in enumerate(works):
        with pytest.raises(CollectiveError, match=r"quorum 0.9: rank \d \(127.0.0.1:\d+\) closed") as caught:
            work.wait()
        assert caught.value.quorum_id == 9
        assert not isinstance(caught.value, CollectiveAborted)
        assert mine[rank].tolist() == [1] * 5
        assert str(groups[rank].errored()) == str(caught.value)
        with pytest.raises(CollectiveError, match="closed"):
            groups[rank].allreduce([mine[rank]]).wait()
    ranks.configure(groups[:2], 10)
    assert groups[0].errored() is None
    assert_works(ranks, groups[:2])


PEER = """
import sys
from datetime import timedelta
import numpy
from procguard.adapters.collective import RingProcessGroup
group = RingProcessGroup()
print(group.handle(), flush=True)
group.configure(sys.stdin.readline().split(), 1, 1, timedelta(seconds=60))
print("configured", flush=True)
sys.stdin.readline()
"""


def test_a_pending_allreduce_fails_with_an_error_that_names_the_killed_peer_process(ranks: Ranks) -> None:
    (group,) = ranks.add(1)
    command = [sys.executable, "-c", PEER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as peer:
        try:
            assert peer.stdin is not None and peer.stdout is not None
            handle = peer.stdout.readline().strip()
            peer.stdin.write(f"{group.handle()} {handle}\n")
            peer.stdin.flush()
            group.configure([group.handle(), handle], 0, 1, LONG)
            assert peer.stdout.readline() == "configured\n"
            mine = np.ones(1 << 20)  # the array exceeds the socket buffers, so the send blocks too
            work = group.allreduce([mine])
        finally:
            peer.kill()
        error = error_of(work.get_future())
    assert type(error) is CollectiveError
    assert f"rank 1 ({handle})" in str(error)
    assert (mine == 1).all()


def test_a_collective_succeeds_even_if_a_rank_shuts_down_right_after_it(ranks: Ranks) -> None:
    def run(rank: int, group: RingProcessGroup) -> bool:
        done = group.allreduce([np.ones(30_000)]).wait()
        if rank == 1:
            group.shutdown()
        return done

    for quorum_id in range(1, 11):
        groups = ranks.connected(3, quorum_id)
        assert ranks.outcomes(run, groups) == [True] * 3
        assert groups[0].errored() is None


def test_allreduce_succeeds_on_all_ranks_if_one_closes_its_sockets_while_another_still_receives() -> None:
    """Rank 2 finishes and closes its sockets while rank 0's last message to rank 1 is still delayed."""
    config = QuorumConfig(1, 0, ("a:1", "b:1", "c:1"))
    (out0, held), (relay, in1), (out1, in2), (out2, in0) = (socket.socketpair() for _ in range(4))
    wakeup = Wakeup()
    links = [Links(in0, out0), Links(in1, out1), Links(in2, out2)]
    for sock in [sock for link in links for sock in link]:
        sock.setblocking(False)
    rings = [Ring(replace(config, rank=rank), links[rank], wakeup, lambda: None) for rank in range(3)]
    payloads = [Payload([np.ones(3)], "sum", new_pool()) for _ in rings]
    message_bytes = 32 + 8  # rank 0 sends four messages, each with a 32-byte header and one float64
    with ThreadPoolExecutor() as threads, held, relay, closing(wakeup):
        running = [threads.submit(rings[rank].allreduce, payloads[rank], 1, DEADLINE_S) for rank in range(3)]
        for _ in range(3):
            relay.sendall(held.recv(message_bytes, socket.MSG_WAITALL))
        running[2].result(DEADLINE_S)
        rings[2].close()
        assert not wait(running[1:2], 0.02).done
        relay.sendall(held.recv(message_bytes, socket.MSG_WAITALL))
        running[1].result(DEADLINE_S)
        running[0].result(DEADLINE_S)
    assert [payload.deliver()[0].tolist() for payload in payloads] == [[3, 3, 3]] * 3
    rings[0].close()
    rings[1].close()
