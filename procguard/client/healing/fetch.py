"""Downloads the training state from a peer (the *source*) over HTTP, so that this replica can catch up.

Timeouts limit inactivity rather than total time, because the state can be very large. Another thread can
abort the fetch at any time. Aborting uses ``socket.shutdown`` because ``socket.close`` does not interrupt a
blocked connect or receive. DNS lookups cannot be interrupted, but sources normally advertise IP addresses.

A failed fetch is not retried here. The Manager decides whether to retry, and from which source.

``server`` is the source's side, and describes the request. ``metadata`` is the source's URL.
"""

from __future__ import annotations

import ctypes
import errno
import http.client
import mmap
import os
import queue
import select
import socket
import threading
import time
import urllib.parse
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

from procguard.client.healing.host_memory import HostMemory
from procguard.client.healing.server import (
    HTTP_TOO_EARLY,
    PATH_PREFIX,
    STEP_HEADER,
    WAIT_HEADER,
    parse_omit_query,
)
from procguard.client.healing.stream import decode
from procguard.env import HEAL_IFNAME
from procguard.errors import CheckpointError

# A request can arrive before the source has published its state. The source then waits for up to this
# fraction of the timeout, which leaves time to send an error response.
SOURCE_WAIT_FRACTION = 0.9
TIMEOUT_MAX_S = 86_400.0  # poll() takes milliseconds as a signed 32-bit integer
PROGRESS_INTERVAL_S = 0.1
ERROR_BODY_BYTES_MAX = 1024
_MADV_POPULATE_WRITE = 23  # linux/mman.h


class _SourceNotReady(Exception):
    """The source is itself still catching up. This is not a failure, so the fetch keeps polling."""


class CheckpointFetch:
    """A single fetch. Any thread may call ``abort``, before or during ``run``."""

    def __init__(
        self,
        src_rank: int,
        metadata: str,
        step: int,
        timeout_s: float,
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_progress = on_progress
        self._host, self._port, self._path = _parse(metadata)
        self._description = (
            f"step {step} from replica rank {src_rank} at http://{_bracketed(self._host)}:{self._port}"
        )
        self._step = step
        self._timeout_s = min(timeout_s, TIMEOUT_MAX_S)
        self._tried_addresses: list[str] = []
        self.status = 0
        self.received_bytes = 0
        self.local_address = ""
        self.transfer_time_s = 0.0
        self._report_at = time.monotonic() + PROGRESS_INTERVAL_S
        self._lock = threading.Lock()  # serializes abort() with closing the socket
        self._socket: socket.socket | None = None
        self._aborted = False

    def run(self) -> Any:
        try:
            while True:
                sock = self._connect()
                try:
                    return self._get(sock)
                except _SourceNotReady:
                    self._on_progress()
                finally:
                    self._close(sock)
        except (OSError, http.client.HTTPException, UnicodeError, CheckpointError) as error:
            raise self._failure(error) from error

    def abort(self) -> None:
        with self._lock:
            self._aborted = True
            if self._socket is not None:
                with suppress(OSError):  # the source has already closed the connection
                    self._socket.shutdown(socket.SHUT_RDWR)

    def close_inherited(self) -> None:
        """Close a forked child's copy of the socket, without affecting the parent's connection."""
        if self._socket is not None:
            with suppress(OSError):
                os.close(self._socket.detach())

    def _connect(self) -> socket.socket:
        deadline = time.monotonic() + self._timeout_s
        failure: OSError = TimeoutError()
        for family, kind, protocol, _, address in socket.getaddrinfo(
            self._host, self._port, type=socket.SOCK_STREAM
        ):
            self._tried_addresses.append(str(address[0]))
            sock = socket.socket(family, kind, protocol)
            try:
                self._begin_connecting(sock, address)
                _finish_connecting(sock, deadline - time.monotonic())
                return sock
            except OSError as error:
                failure = error
                self._close(sock)
        raise failure

    def _begin_connecting(self, sock: socket.socket, address: Any) -> None:
        # With the lock held, a concurrent abort() either prevents this connect() or interrupts it.
        with self._lock:
            if self._aborted:
                raise ConnectionAbortedError
            self._socket = sock
            sock.setblocking(False)
            _raise_if(sock.connect_ex(address), ignore=errno.EINPROGRESS)

    def _close(self, sock: socket.socket) -> None:
        with self._lock:
            self._socket = None
            with suppress(OSError):  # never connected, or already closed by the source
                sock.shutdown(socket.SHUT_RDWR)  # needed if a forked child has inherited the socket
            sock.close()

    def _get(self, sock: socket.socket) -> Any:
        sock.settimeout(self._timeout_s)
        self.local_address = sock.getsockname()[0]
        connection = http.client.HTTPConnection(self._host, self._port)
        connection.sock = sock
        wait_s = self._timeout_s * SOURCE_WAIT_FRACTION
        headers = {STEP_HEADER: str(self._step), WAIT_HEADER: f"{wait_s:.3f}", "Connection": "close"}
        connection.request("GET", self._path, headers=headers)
        with connection.getresponse() as response:
            self.status = response.status
            if response.status == HTTP_TOO_EARLY:
                raise _SourceNotReady
            if response.status != 200:
                reason = response.read(ERROR_BODY_BYTES_MAX).decode(errors="replace")
                raise CheckpointError(f"{response.status}: {reason}")
            if response.length is None:
                raise CheckpointError("the response has no Content-Length")

            def read_into(view: memoryview) -> None:
                received = response.readinto(view)
                self.received_bytes += received
                if received < len(view):
                    raise CheckpointError("the connection ended in the middle of the state")
                if (now := time.monotonic()) >= self._report_at:
                    self._report_at = now + PROGRESS_INTERVAL_S
                    self._on_progress()

            began = time.monotonic()
            # The URL may ask the source to leave out arrays that this rank gets elsewhere.
            omitted = parse_omit_query(self._path.partition("?")[2])
            with closing(PagePrefault()) as prepare:
                state = decode(
                    read_into, response.length, _memory_bytes(), prepare, omitted, HostMemory().place
                )
            self.transfer_time_s = time.monotonic() - began
            return state

    def _failure(self, error: Exception) -> CheckpointError:
        progress = (
            f"tried {', '.join(self._tried_addresses) or 'no address'}; received {self.received_bytes} bytes"
        )
        if self._aborted:
            return CheckpointError(f"aborted: fetching {self._description} ({progress})")
        if isinstance(error, TimeoutError):
            reason = f"no progress for {self._timeout_s:g} s"
        else:
            reason = str(error) or type(error).__name__
        if isinstance(error, OSError) and not (self.local_address or isinstance(error, ConnectionError)):
            reason += f"; if that address is unreachable from here, set {HEAL_IFNAME.name} on all replicas"
        return CheckpointError(f"cannot fetch {self._description}: {reason} ({progress})")


def _parse(metadata: str) -> tuple[str, int, str]:
    """Split a source's URL into host, port and path. Errors omit the URL, which contains a secret token."""
    try:
        url = urllib.parse.urlsplit(metadata)
        host = url.hostname
        port = url.port
    except ValueError as error:
        raise CheckpointError(f"the source's checkpoint metadata is not a valid URL: {error}") from None
    if url.scheme != "http" or not host or not port or not url.path.startswith(PATH_PREFIX):
        raise CheckpointError(
            f"the source's checkpoint metadata is not http://host:port{PATH_PREFIX}<token>; "
            "do all replicas use the same checkpoint transport?"
        )
    return host, port, f"{url.path}?{url.query}" if url.query else url.path


def _finish_connecting(sock: socket.socket, timeout_s: float) -> None:
    waiting = select.poll()
    waiting.register(sock, select.POLLOUT)
    if not waiting.poll(max(0.0, timeout_s) * 1000):
        raise TimeoutError
    _raise_if(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))


def _raise_if(error_number: int, ignore: int = 0) -> None:
    if error_number not in (0, ignore):
        raise OSError(error_number, os.strerror(error_number))


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def _memory_bytes() -> int:
    """Return this machine's physical memory, which is the upper limit for the size of a state."""
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


class PagePrefault:
    """Prefaults receive buffers on a background thread. Call it with each buffer before filling it.

    A page fault costs more than copying the page. Over loopback, a transfer reaches 1.5 GB/s into newly
    allocated memory, 1.9 GB/s with prefaulting (on two cores), and 2.9 GB/s into resident memory.

    ``MADV_POPULATE_WRITE`` leaves page contents unchanged, so it cannot race with the writer. It requires
    Linux 5.14 or later; elsewhere, this class does nothing.
    """

    def __init__(self) -> None:
        self._views: queue.SimpleQueue[memoryview | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="procguard-pages", daemon=True)
        self._thread.start()

    def __call__(self, view: memoryview) -> None:
        self._views.put(view)

    def close(self) -> None:
        """Stop the thread, releasing its references to the buffers."""
        self._views.put(None)
        self._thread.join()

    def _run(self) -> None:
        madvise = ctypes.CDLL(None).madvise
        madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
        works = True
        while (view := self._views.get()) is not None:
            if works:
                start, end = _whole_pages(view)
                works = start >= end or madvise(start, end - start, _MADV_POPULATE_WRITE) == 0


def _whole_pages(view: memoryview) -> tuple[int, int]:
    address = ctypes.addressof(ctypes.c_char.from_buffer(view))
    page = mmap.PAGESIZE
    return -(-address // page) * page, (address + len(view)) // page * page
