"""How torch's ranks connect: over a ring of ours, which copies what torch sets in one rank's store to all.

torch connects its ranks through a store: Gloo's ranks look for each other's addresses in it, NCCL's for the
unique id of rank 0. Here that is a ``HashStore`` in each process. A ``TCPStore`` would look up the name of
each peer's address on the way of every recovery, and take seconds where a DNS server does not answer.

torch waits in C++ for a peer that may be dead, where nothing can free it. So the ranks wait for each other
here first, and only when all are there may torch begin to connect.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from datetime import timedelta

import numpy as np
from msgspec import msgpack
from torch.distributed import Store

from procguard.adapters.collective.fenced_group import Place
from procguard.adapters.collective.group import RingProcessGroup
from procguard.adapters.collective.links import Kind, greet, split_handle
from procguard.adapters.torch.backends import check_gloo_interfaces

ANSWER_TIMEOUT_S = 0.5
POLL_S_MIN, POLL_S_MAX = 0.0005, 0.01


def await_ranks(ring: RingProcessGroup, place: Place, timeout: timedelta) -> None:
    """Return once all ranks have come; raises as the ring's ``configure`` does."""
    ring.configure(place.handles, place.rank, place.quorum_id, timeout)  # knows of the neighbours only
    ring.allreduce([np.zeros(1, np.int32)], quorum_id=place.quorum_id).wait()


def sync_stores(ring: RingProcessGroup, place: Place, store: Store, is_connected: Callable[[], bool]) -> None:
    """Give all ranks' stores what torch sets in one of them, until all ranks are connected.

    Raises ``CollectiveError`` when a rank leaves before that.
    """
    known: set[str] = set()
    pause_s = POLL_S_MIN
    while True:
        mine = {key: store.get(key) for key in _keys(store, place.rank) if key not in known}
        told = [msgpack.decode(text) for text in _gather(ring, place, msgpack.encode((is_connected(), mine)))]
        if all(connected for connected, _ in told):
            return
        news = {key: value for _, values in told for key, value in values.items()}
        for key in news.keys() - mine.keys():
            store.set(key, news[key])
        known |= news.keys()
        if not news:
            time.sleep(pause_s)
            pause_s = min(pause_s * 2, POLL_S_MAX)


def _gather(ring: RingProcessGroup, place: Place, text: bytes) -> list[bytes]:
    """Every rank's text: each adds its own to zeros, at its place in the whole."""
    sizes = np.zeros(place.world_size, np.int64)
    sizes[place.rank] = len(text)
    ring.allreduce([sizes], quorum_id=place.quorum_id).wait()
    ends = np.cumsum(sizes)
    starts = ends - sizes
    words = np.zeros(-(-int(ends[-1]) // 4), np.int32)
    words.view(np.uint8)[starts[place.rank] : ends[place.rank]] = np.frombuffer(text, np.uint8)
    ring.allreduce([words], quorum_id=place.quorum_id).wait()
    whole = words.tobytes()
    return [whole[start:end] for start, end in zip(starts, ends, strict=True)]


def _keys(store: Store, rank: int) -> list[str]:
    if hasattr(store, "list_keys"):
        return list(store.list_keys())
    devices = range(max(1, len(check_gloo_interfaces())))  # older stores cannot list their keys
    known = [
        "0",
        *(f"{device}/{name}" for device in devices for name in (f"rank_{rank}", rank)),
    ]  # NCCL, Gloo
    return [key for key in known if store.check([key])]


def missing(place: Place) -> str:
    """The ranks that have not come to this quorum, or do not answer; from any thread, in half a second."""
    others = [rank for rank in range(place.world_size) if rank != place.rank]
    threads = ThreadPoolExecutor(len(others) or 1)
    answers = {rank: threads.submit(_answers, place, rank) for rank in others}
    done = wait(answers.values(), ANSWER_TIMEOUT_S).done
    threads.shutdown(wait=False)
    absent = (rank for rank, answer in answers.items() if answer not in done or not answer.result())
    return ", ".join(f"replica rank {rank} ({place.handles[rank]})" for rank in absent)


def _answers(place: Place, rank: int) -> bool:
    """A rank keeps a caller who is ahead of it waiting, and refuses one who is no neighbour."""
    try:
        with socket.create_connection(split_handle(place.handles[rank]), ANSWER_TIMEOUT_S) as sock:
            greet(sock, Kind.HELLO, replace(place, rank=-1))
            return bool(sock.recv(1))
    except OSError:
        return False
