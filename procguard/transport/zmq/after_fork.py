"""Closes, in a forked child, the TCP sockets that libzmq opened in the parent.

An inherited descriptor keeps a connection open, so the lighthouse would not notice a killed trainer until its
heartbeats timed out, and an abandoned port would still accept connections.

libzmq does not expose its descriptors, and opens new ones on its own thread at any time. Each socket is
therefore marked with an unusual send buffer size. libzmq sets that size before connecting or listening, and
accepted sockets inherit it. The child scans its descriptors and closes the marked ones.
"""

from __future__ import annotations

import os
import socket
import stat
from contextlib import suppress

MARK_BYTES = 98_746
"""The ``zmq.SNDBUF`` marker. Larger than most messages, and below the usual kernel limit of 208 KiB."""


def _close_inherited() -> None:
    with suppress(OSError):  # no /proc
        for fd in map(int, os.listdir("/proc/self/fd")):
            if _is_marked(fd):
                os.close(fd)


def _is_marked(fd: int) -> bool:
    try:
        if not stat.S_ISSOCK(os.fstat(fd).st_mode):
            return False
        probe = socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, fileno=fd)
    except OSError:  # for example, the descriptor that listdir used
        return False
    try:  # Linux doubles the requested size
        return probe.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) == 2 * MARK_BYTES
    finally:
        probe.detach()


os.register_at_fork(after_in_child=_close_inherited)
