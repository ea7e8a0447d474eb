"""Simulate several hosts and a faulty network between them on one machine.

Each host is a network namespace with one TUN device. A thread in this process reads every packet and drops,
delays or forwards it. The hosts use the kernel's TCP stack, so packet loss has realistic effects. Only
namespaces and TUN devices are required, because many machines that have them lack ``tc netem`` and ``nft``.
"""

from __future__ import annotations

import ctypes
import fcntl
import heapq
import os
import random
import select
import shutil
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

TUN = Path("/dev/net/tun")
TUNSETIFF = 0x400454CA
CLONE_NEWNET = 0x40000000
IFF_TUN_WITHOUT_HEADER = 0x0001 | 0x1000
PACKET_BYTES_MAX = 1 << 16
MTU_BYTES = 1_400
NETWORKS = 512
"""The number of /24 networks in 198.18.0.0/15, which is reserved for testing (RFC 2544)."""
IDLE_S = 1.0


class LinkConditions(NamedTuple):
    """The loss and delay of packets from one host to another."""

    loss: float = 0.0
    """The fraction of packets that are dropped."""
    delay_s: float = 0.0
    jitter_s: float = 0.0
    """The maximum random deviation from the delay, drawn per packet."""
    hole_bytes: int = PACKET_BYTES_MAX
    """The largest packet size that passes. Larger packets are silently dropped (an MTU black hole)."""


HEALTHY = LinkConditions()
CUT = LinkConditions(loss=1.0)


def unavailable_reason() -> str:
    """Return why this machine cannot run a ``Network``, or an empty string if it can."""
    if shutil.which("ip") is None:
        return "there is no `ip` command"
    if os.geteuid() != 0:
        return "network namespaces need root"
    if not os.access(TUN, os.R_OK | os.W_OK):
        return f"{TUN} cannot be opened"
    tried = _ip("netns", "add", name := f"pg-try-{os.getpid()}", check=False)
    if tried.returncode != 0:
        return f"no network namespace can be made: {tried.stderr.strip()}"
    _ip("netns", "del", name)
    return ""


def _ip(*words: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["ip", *words], capture_output=True, text=True, check=check, timeout=30)


@contextmanager
def _private_namespace() -> Iterator[None]:
    """Move the calling thread, and the threads and processes that it starts, into a new network namespace.

    An address change in the machine's own namespace makes Chromium abort its pending requests with
    ERR_NETWORK_CHANGED, which breaks browser tests that run in parallel.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net", "rb") as original:
        if libc.unshare(CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "unshare")
        try:
            _ip("link", "set", "lo", "up")
            yield
        finally:
            if libc.setns(original.fileno(), CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), "setns")


class Network:
    """Named hosts, each in its own namespace. The thread that enters the context runs on the first host.

    Use it as a context manager, which removes all namespaces and devices on exit.
    """

    def __init__(self, here: str, *others: str, seed: int = 1) -> None:
        self._names = (here, *others)
        number = os.getpid() % NETWORKS  # so that concurrent test runs use different networks
        self._prefix = f"198.{18 + number // 256}.{number % 256}"
        self._rng = random.Random(seed)
        self._conditions: dict[tuple[str, str], LinkConditions] = {}
        self._tun: dict[str, int] = {}
        self._stop_reader, self._stop_writer = socket.socketpair()
        self._thread = threading.Thread(target=self._route)
        self.passed = self.dropped = 0

    def address(self, name: str) -> str:
        return f"{self._prefix}.{self._names.index(name) + 1}"

    def on(self, name: str) -> list[str]:
        """Return the command prefix that runs a program on this host."""
        return [] if name == self._names[0] else ["ip", "netns", "exec", self._space(name)]

    def between(self, origin: str, target: str, conditions: LinkConditions) -> None:
        """Set the conditions from ``origin`` to ``target``, in that direction only."""
        self._conditions[self.address(origin), self.address(target)] = conditions

    def everywhere(self, conditions: LinkConditions) -> None:
        for origin in self._names:
            for target in self._names:
                self.between(origin, target, conditions)

    def _space(self, name: str) -> str:
        return f"pg-{os.getpid()}-{name}"

    def __enter__(self) -> Network:
        with ExitStack() as cleanup:
            cleanup.enter_context(_private_namespace())
            cleanup.callback(self._remove)
            for name in self._names:
                self._add(name)
            self._cleanup = cleanup.pop_all()
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stop_writer.close()
        self._thread.join()
        self._stop_reader.close()
        self._cleanup.close()

    def _add(self, name: str) -> None:
        """Create a TUN device, keep its file descriptor, and move the device to the host's namespace."""
        device = f"pg{os.getpid() % 100_000}-{self._names.index(name)}"
        tun = os.open(TUN, os.O_RDWR | os.O_NONBLOCK)
        self._tun[self.address(name)] = tun
        fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", device.encode(), IFF_TUN_WITHOUT_HEADER))
        there: tuple[str, ...] = ()
        if name != self._names[0]:
            _ip("netns", "add", self._space(name))
            _ip("link", "set", device, "netns", self._space(name))
            there = ("-n", self._space(name))
            _ip(*there, "link", "set", "lo", "up")
        _ip(*there, "addr", "add", f"{self.address(name)}/24", "dev", device)
        _ip(*there, "link", "set", device, "mtu", str(MTU_BYTES), "up")

    def _remove(self) -> None:
        for tun in self._tun.values():
            os.close(tun)
        for name in self._names[1:]:
            _ip("netns", "del", self._space(name), check=False)

    def _route(self) -> None:
        """Read packets and forward each when it is due, until ``__exit__``."""
        in_flight: list[tuple[float, int, int, bytes]] = []
        order = count()
        while True:
            wait_s = in_flight[0][0] - time.monotonic() if in_flight else IDLE_S
            readable, _, _ = select.select([self._stop_reader, *self._tun.values()], [], [], max(0.0, wait_s))
            if self._stop_reader in readable:
                return
            for tun in readable:
                with suppress(BlockingIOError):
                    packet = os.read(tun, PACKET_BYTES_MAX)
                    arrival = self._arrival(packet)
                    if arrival is not None:
                        heapq.heappush(in_flight, (arrival[0], next(order), arrival[1], packet))
            while in_flight and in_flight[0][0] <= time.monotonic():
                _, _, target, packet = heapq.heappop(in_flight)
                with suppress(OSError):  # the queue is full, so the packet is lost
                    os.write(target, packet)
                    self.passed += 1

    def _arrival(self, packet: bytes) -> tuple[float, int] | None:
        """Return the packet's arrival time and target device, or None to drop it."""
        if packet[0] >> 4 != 4:
            return None
        origin, target = socket.inet_ntoa(packet[12:16]), socket.inet_ntoa(packet[16:20])
        if target not in self._tun:
            return None
        conditions = self._conditions.get((origin, target), HEALTHY)
        if len(packet) > conditions.hole_bytes or self._rng.random() < conditions.loss:
            self.dropped += 1
            return None
        late_s = conditions.delay_s + self._rng.uniform(-conditions.jitter_s, conditions.jitter_s)
        return time.monotonic() + max(0.0, late_s), self._tun[target]
