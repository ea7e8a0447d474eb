"""Rendezvous for PyTorch's backends: copies each rank's store entries to all ranks.

The entries travel over ``RingProcessGroup``, ProcGuard's own TCP backend. A ``Place`` holds a rank, its
quorum's ID and the addresses of that quorum's ranks.

PyTorch connects ranks through a store. Gloo reads the peers' addresses from it, and NCCL reads rank 0's
unique ID. Here each process has its own ``HashStore``. A ``TCPStore`` would do a reverse DNS lookup for each
peer during every recovery, which takes seconds if a DNS server does not respond.

PyTorch waits for peers in C++, where the wait cannot be interrupted if a peer has failed. The ranks therefore
wait for each other here first, and PyTorch starts connecting only after all have arrived.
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
    """Block until all ranks have arrived. Raises the same errors as the ring's ``configure``."""
    ring.configure(place.handles, place.rank, place.quorum_id, timeout)  # waits only for the two neighbors
    ring.allreduce([np.zeros(1, np.int32)], quorum_id=place.quorum_id).wait()


def sync_stores(ring: RingProcessGroup, place: Place, store: Store, is_connected: Callable[[], bool]) -> None:
    """Copy new entries between the stores of all ranks, until all ranks are connected.

    Raises ``CollectiveError`` if a rank leaves before all ranks are connected.
    """
    known: set[str] = set()
    pause_s = POLL_S_MIN
    while True:
        mine = {key: store.get(key) for key in _keys(store, place.rank) if key not in known}
        reports = [
            msgpack.decode(text) for text in _gather(ring, place, msgpack.encode((is_connected(), mine)))
        ]
        if all(connected for connected, _ in reports):
            return
        entries = {key: value for _, values in reports for key, value in values.items()}
        for key in entries.keys() - mine.keys():
            store.set(key, entries[key])
        known |= entries.keys()
        if not entries:
            time.sleep(pause_s)
            pause_s = min(pause_s * 2, POLL_S_MAX)


def _gather(ring: RingProcessGroup, place: Place, text: bytes) -> list[bytes]:
    """All-gather byte strings, by summing zeroed buffers in which each rank fills its own range."""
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
    devices = range(max(1, len(check_gloo_interfaces())))  # older PyTorch cannot list a store's keys
    known = [
        "0",
        *(f"{device}/{name}" for device in devices for name in (f"rank_{rank}", rank)),
    ]  # "0" is the key that NCCL writes, and Gloo writes the others
    return [key for key in known if store.check([key])]


def missing(place: Place) -> str:
    """List the ranks that have not joined this quorum or do not respond.

    Any thread may call this. It takes at most ``ANSWER_TIMEOUT_S``.
    """
    others = [rank for rank in range(place.world_size) if rank != place.rank]
    threads = ThreadPoolExecutor(len(others) or 1)
    answers = {rank: threads.submit(_answers, place, rank) for rank in others}
    done = wait(answers.values(), ANSWER_TIMEOUT_S).done
    threads.shutdown(wait=False)
    absent = (rank for rank, answer in answers.items() if answer not in done or not answer.result())
    return ", ".join(f"replica rank {rank} ({place.handles[rank]})" for rank in absent)


def _answers(place: Place, rank: int) -> bool:
    """Return whether a rank has reached this quorum, by sending it a deliberately invalid handshake.

    A rank that has reached the quorum replies with a rejection. A rank that is still in an earlier quorum
    does not reply.
    """
    try:
        with socket.create_connection(split_handle(place.handles[rank]), ANSWER_TIMEOUT_S) as sock:
            greet(sock, Kind.HELLO, replace(place, rank=-1))
            return bool(sock.recv(1))
    except OSError:
        return False
