"""In-process ranks of ``RingProcessGroup``, and socket helpers for their tests."""

from __future__ import annotations

import socket
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

import numpy as np

from procguard.adapters.collective import RingProcessGroup
from tests.adapters.ranks import GroupRanks
from tests.harness.leaks import open_descriptors
from tests.harness.waiting import DEADLINE_S


class Ranks(GroupRanks[RingProcessGroup]):
    def make(self, timeout: timedelta) -> RingProcessGroup:
        return RingProcessGroup(timeout)

    def full(self, size: int, value: float) -> Any:
        return np.full(size, value)


def error_of(future: Future[Any]) -> BaseException:
    error = future.exception(DEADLINE_S)
    assert error is not None
    return error


def port_of(handle: str) -> int:
    return int(handle.rpartition(":")[2])


def connect_to(handle: str, text: bytes = b"") -> socket.socket:
    client = socket.create_connection(("127.0.0.1", port_of(handle)), DEADLINE_S)
    client.sendall(text)
    return client


def is_closed_by_peer(client: socket.socket) -> bool:
    try:
        while client.recv(4096):
            pass
    except ConnectionResetError:
        pass
    except TimeoutError:
        return False
    return True


def sockets() -> set[int]:
    """Return the file descriptors of this process's open sockets."""
    return {number for number, target in open_descriptors() if target.startswith("socket:")}
