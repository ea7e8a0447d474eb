"""Closes the parent's libzmq TCP sockets in a forked child, such as a DataLoader worker.

Otherwise the child would keep the connections open after its parent died, so that peers would detect the
crash only by heartbeat timeout. Listening ports would stay open too.

libzmq does not expose its file descriptors, and opens new ones on its own thread at any time. To make them
recognizable, every libzmq socket is configured with an unusual send buffer size, which accepted connections
inherit. After a fork, the child closes all sockets with that buffer size.
"""

from __future__ import annotations

import os
import socket
import stat
from contextlib import suppress

MARKER_SNDBUF_BYTES = 98_746
"""The send buffer size that marks a socket.

It fits most messages, and is below Linux's default 208 KiB cap.
"""


def _close_inherited() -> None:
    with suppress(OSError):  # /proc may not be mounted
        for fd in map(int, os.listdir("/proc/self/fd")):
            if _is_marked(fd):
                os.close(fd)


def _is_marked(fd: int) -> bool:
    try:
        if not stat.S_ISSOCK(os.fstat(fd).st_mode):
            return False
        probe = socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, fileno=fd)
    except OSError:  # the descriptor is already closed, like the one that ``os.listdir`` opened
        return False
    try:  # Linux reports twice the ``SO_SNDBUF`` value that was set
        return probe.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) == 2 * MARKER_SNDBUF_BYTES
    finally:
        probe.detach()


os.register_at_fork(after_in_child=_close_inherited)
