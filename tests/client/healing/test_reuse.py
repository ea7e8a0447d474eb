"""A healing rank downloads only the arrays whose contents it lacks."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import numpy as np
import pytest

from procguard.client.healing import reuse, server, transport
from procguard.client.healing.fetch import CheckpointFetch
from procguard.client.healing.sharing import manifest_of
from procguard.client.healing.stream import encode
from procguard.client.healing.transport import HTTPTransport
from procguard.errors import CheckpointError

LONG = timedelta(seconds=60)
SIZE = reuse.STATE_BYTES_MIN


@pytest.fixture
def fetches(monkeypatch):
    made, run = [], CheckpointFetch.run
    monkeypatch.setattr(CheckpointFetch, "run", lambda self: made.append(self) or run(self))
    return made


@pytest.fixture
def heal(fetches):
    """Yield a function that heals ranks, and returns their states and how many arrays were transferred."""
    nodes = [[HTTPTransport(LONG, "127.0.0.1") for _ in range(2)] for _ in range(2)]

    def heal(theirs, ours):
        urls, neighbors = ([each.metadata() for each in node[: len(ours)]] for node in nodes)

        def heal_rank(rank):
            nodes[0][rank].send_checkpoint([1], 5, theirs[rank], LONG)
            return nodes[1][rank].recv_missing(
                0, urls[rank], 5, LONG, neighbors, rank, lambda: encode(ours[rank])
            )

        with ThreadPoolExecutor(2) as threads:
            states = list(threads.map(heal_rank, range(len(ours))))
        return states, sum(each.received_bytes for each in fetches) // SIZE

    yield heal
    for each in (*nodes[0], *nodes[1]):
        each.shutdown(wait=False)


def random(seed):
    return np.random.default_rng(seed).integers(1, 1 << 62, (SIZE // 4096, 512))


@pytest.mark.parametrize("batch_bytes", [SIZE, reuse.BATCH_BYTES])
def test_only_arrays_that_differ_are_sent_and_the_others_are_private_copies(heal, monkeypatch, batch_bytes):
    monkeypatch.setattr(reuse, "BATCH_BYTES", batch_bytes)
    tied = random(0)
    theirs = {"new": random(1), "tied": [tied, tied], "layouts": [random(2).T, random(3)[:, ::-1]], "n": 3}
    ours = {"tied": [random(0)], "layouts": [random(2).T, random(3)[:, ::-1]], "new": random(9)}
    (state,), sent = heal([theirs], [ours])
    for array in (*ours["tied"], *ours["layouts"]):
        array[:] = 0
    np.testing.assert_equal(state, theirs)
    assert sent == 1 and state["tied"][0] is state["tied"][1]


def test_an_array_is_sent_if_its_differences_cancel_in_the_fast_checksum(heal):
    theirs, ours = random(0), random(0)
    ours[:2, :2] += [[1, -1], [-1, 1]]
    assert manifest_of(encode(ours)) == manifest_of(encode(theirs))
    (state,), sent = heal([theirs], [ours])
    assert sent == 1 and np.array_equal(state, theirs)


def test_an_array_with_the_same_bytes_is_sent_if_its_dtype_or_shape_differs(heal):
    theirs = [random(0), random(1)]
    (state,), sent = heal([theirs], [[random(0).view("u8"), random(1).ravel()]])
    assert sent == 2 and [(each.dtype, each.shape) for each in state] == [(np.int64, random(0).shape)] * 2


def test_ranks_of_a_node_share_only_the_arrays_that_both_lack(heal):
    theirs = [random(seed) for seed in range(4)]
    states, sent = heal([theirs] * 2, [[random(0), random(1)], [random(0), random(2)]])
    np.testing.assert_equal(states, [theirs] * 2)
    assert sent == 4, "arrays 1 and 2 to one rank each, and array 3 to one rank, which passes it on"


def test_a_source_that_does_not_know_digests_sends_everything(heal, monkeypatch):
    monkeypatch.setattr(server, "DIGESTS_QUERY", "unknown")
    (state,), sent = heal([random(0)], [random(0)])
    assert sent == 1 and np.array_equal(state, random(0))


def test_arrays_that_were_not_compared_in_time_are_sent(heal, monkeypatch):
    monkeypatch.setattr(transport, "COMPARISON_FRACTION", -1)
    (state,), sent = heal([random(0)], [random(0)])
    assert sent == 1 and np.array_equal(state, random(0))


def test_a_silent_source_is_waited_for_only_once(fetches):
    source, healer = HTTPTransport(LONG, "127.0.0.1"), HTTPTransport(LONG, "127.0.0.1")
    arguments = 0, source.metadata(), 5, timedelta(seconds=0.1), [healer.metadata()], 0
    with pytest.raises(CheckpointError):
        healer.recv_missing(*arguments, lambda: encode(random(0)))
    source.shutdown()
    healer.shutdown()
    assert len(fetches) == 1
