"""The ranks of a recovering replica that run on one node share the download of a peer's checkpoint.

An array that several ranks need is fetched only once. Each rank must still receive exactly the state of the
corresponding rank of the peer (the source).
"""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import numpy as np
import pytest

from procguard.client.healing import transport
from procguard.client.healing.sharing import manifest_of
from procguard.client.healing.stream import encode
from procguard.client.healing.transport import HTTPTransport
from procguard.client.step.heal_transfer import sharing_ranks
from procguard.errors import CheckpointError
from procguard.wire.messages import Rank
from tests.client.fakes import participant
from tests.client.healing.lookalikes import LOOKALIKES, negated

LONG = timedelta(seconds=60)
SIZE = 1 << 15


class CountingTransport(HTTPTransport):
    """A transport that counts the bytes it fetches and calls ``before_fetch`` before each fetch."""

    fetched = 0
    before_fetch = staticmethod(lambda: None)

    def recv_checkpoint(self, *arguments):
        self.before_fetch()
        state = super().recv_checkpoint(*arguments)
        self.fetched += encode(state).length_bytes
        return state


@pytest.fixture
def nodes():
    """Yield two lists of transports: three ranks of the source, and three ranks of a recovering replica."""
    nodes = [[CountingTransport(LONG, "127.0.0.1") for _ in range(3)] for _ in range(2)]
    yield nodes
    for each in (*nodes[0], *nodes[1]):
        each.shutdown(wait=False)


def heal(nodes, states, timeout=LONG):
    """Transfer ``states`` to the recovering ranks, and return each rank's result or exception."""
    sources, healers = nodes
    urls, neighbors = ([each.metadata() for each in node] for node in nodes)
    for source, state in zip(sources, states, strict=True):
        source.send_checkpoint([1], 5, state, LONG)
    with ThreadPoolExecutor(3) as threads:
        futures = [
            threads.submit(healer.recv_missing, 0, urls[rank], 5, timeout, neighbors, rank)
            for rank, healer in enumerate(healers)
        ]
    return [future.exception() or future.result() for future in futures]


def random(seed):
    return np.random.default_rng(seed).integers(0, 256, SIZE, np.uint8)


def state_of(rank):
    tied = random(0)
    return {
        "rank": (rank, np.float32(rank), bytes([rank]) * SIZE),
        "only here": [random(20)] * (rank == 1),  # gives rank 1 different buffer indices for the arrays below
        "tied": [tied, np.zeros(0), tied],
        "zeros": [np.zeros(SIZE, np.uint8) for _ in range(2)],
        "weights": [random(seed) for seed in range(1, 7)],
        "shard": random(10 + rank),
        "permuted": np.roll(np.arange(SIZE // 8).reshape(-1, 512), rank, 1),
    }


def test_each_distinct_array_is_fetched_once_and_the_ranks_split_the_work_evenly(nodes):
    states = [state_of(rank) for rank in range(3)]
    healed = heal(nodes, states)
    np.testing.assert_equal(healed, states)
    assert [each.fetched // SIZE for each in nodes[1]] == [3 + 3, 3 + 4, 3 + 3]
    for state in healed:
        assert state["tied"][0] is state["tied"][2]
        assert not np.shares_memory(*state["zeros"])


def test_each_rank_receives_its_own_state_if_the_ranks_have_no_arrays_in_common(nodes):
    states = [{"shard": random(rank)} for rank in range(3)]
    np.testing.assert_equal(heal(nodes, states), states)


@pytest.mark.parametrize("lookalikes", LOOKALIKES)
def test_ranks_share_an_array_only_if_its_digest_is_equal_too(nodes, lookalikes):
    one, other = lookalikes(np.random.default_rng(0))
    assert manifest_of(encode(one)) == manifest_of(encode(other)) and not np.array_equal(one, other)
    np.testing.assert_equal(heal(nodes, [one, other, one]), [one, other, one])
    assert [each.fetched // one.nbytes for each in nodes[1]] == [1, 1, 0]


@pytest.mark.parametrize(
    "setting", [("digests_of", lambda *arguments: None), ("COMPARISON_FRACTION", -1)], ids=["none", "late"]
)
def test_nothing_is_shared_without_the_sources_digests(nodes, monkeypatch, setting):
    monkeypatch.setattr(transport, *setting)
    one, other = negated(np.random.default_rng(0))
    np.testing.assert_equal(heal(nodes, [one, other, one]), [one, other, one])
    assert [each.fetched // one.nbytes for each in nodes[1]] == [1, 1, 1]


def test_ranks_do_not_time_out_while_they_wait_for_a_slow_rank_on_the_same_node(nodes):
    nodes[1][1].before_fetch = lambda: time.sleep(2.5)
    states = [state_of(0)] * 3
    np.testing.assert_equal(heal(nodes, states, timedelta(seconds=2)), states)


@pytest.mark.parametrize("aborted_node", [0, 1])
def test_all_recovering_ranks_fail_promptly_if_one_source_rank_or_recovering_rank_is_aborted(
    nodes, aborted_node
):
    nodes[1][2].before_fetch = nodes[aborted_node][2].abort
    began = time.monotonic()
    assert all(isinstance(each, CheckpointError) for each in heal(nodes, [state_of(0)] * 3))
    assert time.monotonic() - began < LONG.total_seconds() / 2


def test_the_source_does_not_count_a_request_for_its_list_of_arrays_as_a_finished_transfer(nodes):
    release = threading.Event()
    nodes[1][0].before_fetch = release.wait
    with ThreadPoolExecutor(1) as thread:
        healing = thread.submit(heal, nodes, [state_of(0)] * 3)
        while not nodes[1][1].fetched and not healing.done():
            time.sleep(0.01)
        has_ended = nodes[0][0]._source.wait_for_transfers(1, 0)
        release.set()
    assert not has_ended and nodes[0][0]._source.wait_for_transfers(1, 30)


def test_downloads_are_shared_among_at_most_16_ranks_on_the_same_host():
    """Every third recovery attempt disables sharing, so that each rank fetches its whole state."""
    ranks = tuple(Rank("", f"http://{host}:1/checkpoint/x") for host in ["a"] * 18 + ["b", "a"])
    replica = participant("r", ranks=ranks)
    assert [sharing_ranks(replica, rank) for rank in (3, 17, 18)] == [list(range(16)), [16, 17, 19], [18]]
    sizes = [len(sharing_ranks(replica._replace(commit_failures=count), 0)) for count in range(4)]
    assert sizes == [16, 16, 1, 16]
