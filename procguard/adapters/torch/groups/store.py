"""Rendezvous for Gloo and NCCL without a ``TCPStore``.

PyTorch's backends exchange connection details through a store. ``TCPStore`` does a reverse DNS lookup for
each peer, which would add seconds to every recovery if a DNS server is down. Instead, each rank has a local
``HashStore``, and this module replicates the entries over ``RingProcessGroup``, ProcGuard's own TCP backend.

While PyTorch connects, it waits for peers in C++ and cannot be interrupted if one fails. The ranks therefore
first pass an interruptible barrier, ``await_ranks``. The process group then lets PyTorch connect on another
thread, while it runs ``sync_stores``. After a timeout, it names the ``missing_ranks`` in its error.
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

from procguard.adapters.collective.fenced_group import QuorumConfig
from procguard.adapters.collective.group import RingProcessGroup
from procguard.adapters.collective.links import Kind, greet, split_handle
from procguard.adapters.torch.groups.backends import check_gloo_interfaces

PROBE_TIMEOUT_S = 0.5
POLL_S_MIN = 0.0005
POLL_S_MAX = 0.01


def await_ranks(ring: RingProcessGroup, config: QuorumConfig, timeout: timedelta, flag: bool = False) -> bool:
    """Block until all ranks have arrived, and return whether any has set ``flag``.

    The caller sets ``flag`` if this rank has given Gloo its own network route, which all must then use.
    Raises the same errors as ``RingProcessGroup.configure``.
    """
    ring.configure(config.handles, config.rank, config.quorum_id, timeout)  # only waits for adjacent ranks
    flags = np.array([flag], np.int32)
    ring.allreduce([flags], quorum_id=config.quorum_id).wait()
    return bool(flags[0])


def sync_stores(
    ring: RingProcessGroup, config: QuorumConfig, store: Store, is_connected: Callable[[], bool]
) -> None:
    """Copy new entries between the stores until all ranks are connected. Raises if one leaves before."""
    known: set[str] = set()
    pause_s = POLL_S_MIN
    while True:
        mine = {key: store.get(key) for key in _keys(store, config.rank) if key not in known}
        payloads = _gather(ring, config, msgpack.encode((is_connected(), mine)))
        reports = [msgpack.decode(payload) for payload in payloads]
        if all(connected for connected, _ in reports):
            return
        entries = {key: value for _, values in reports for key, value in values.items()}
        for key in entries.keys() - mine.keys():
            store.set(key, entries[key])
        known |= entries.keys()
        if not entries:
            time.sleep(pause_s)
            pause_s = min(pause_s * 2, POLL_S_MAX)


def _gather(ring: RingProcessGroup, config: QuorumConfig, payload: bytes) -> list[bytes]:
    """All-gather byte strings, by summing zeroed buffers in which each rank fills its own slice."""
    sizes = np.zeros(config.world_size, np.int64)
    sizes[config.rank] = len(payload)
    ring.allreduce([sizes], quorum_id=config.quorum_id).wait()
    ends = np.cumsum(sizes)
    starts = ends - sizes
    words = np.zeros(-(-int(ends[-1]) // 4), np.int32)
    words.view(np.uint8)[starts[config.rank] : ends[config.rank]] = np.frombuffer(payload, np.uint8)
    ring.allreduce([words], quorum_id=config.quorum_id).wait()
    whole = words.tobytes()
    return [whole[start:end] for start, end in zip(starts, ends, strict=True)]


def _keys(store: Store, rank: int) -> list[str]:
    if hasattr(store, "list_keys"):
        return list(store.list_keys())
    devices = range(max(1, len(check_gloo_interfaces())))  # older PyTorch cannot list a store's keys
    # NCCL uses the key "0"; the other keys are Gloo's
    known = ["0", *(f"{device}/{name}" for device in devices for name in (f"rank_{rank}", rank))]
    return [key for key in known if store.check([key])]


def missing_ranks(config: QuorumConfig) -> tuple[int, ...]:
    """List the ranks that have not joined this quorum or do not respond in time. Thread-safe."""
    others = [rank for rank in range(config.world_size) if rank != config.rank]
    threads = ThreadPoolExecutor(len(others) or 1)
    answers = {rank: threads.submit(_has_joined, config, rank) for rank in others}
    done = wait(answers.values(), PROBE_TIMEOUT_S).done
    threads.shutdown(wait=False)
    return tuple(rank for rank, answer in answers.items() if answer not in done or not answer.result())


def _has_joined(config: QuorumConfig, rank: int) -> bool:
    """Return whether a rank has joined this quorum.

    Send an invalid handshake. Only a rank that has joined this quorum replies, even to reject it.
    """
    try:
        with socket.create_connection(split_handle(config.handles[rank]), PROBE_TIMEOUT_S) as sock:
            greet(sock, Kind.HELLO, replace(config, rank=-1))
            return bool(sock.recv(1))
    except OSError:
        return False
