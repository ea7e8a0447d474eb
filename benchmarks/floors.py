"""Baselines: the time that the kernel, TCP and ZeroMQ need for the same work without ProcGuard."""

from __future__ import annotations

import mmap
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import zmq

_HOLDER = """
import sys, time
from procguard.client.membership.process_watch import WatchedProcess
watched = WatchedProcess()
print(watched.memfd, flush=True)
time.sleep(1000)
"""
_WAITER = """
import sys, time, os
from procguard.client.membership.robust_mutex import RobustMutex, map_shared
memfd = os.open(f"/proc/{sys.argv[1]}/fd/{sys.argv[2]}", os.O_RDWR)
mutex = RobustMutex(map_shared(memfd, 4096))
print("waiting", flush=True)
mutex.wait_for_owner_exit()
print(time.monotonic(), flush=True)
"""
_CONNECTED = """
import socket, sys, time
connection = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
memory = b"x" * (int(sys.argv[2]) << 20)
connection.send(b"ready")
time.sleep(1000)
"""
_ECHO = """
import sys, time, zmq
socket = zmq.Context().socket(zmq.DEALER)
socket.connect(sys.argv[1])
rest_s = float(sys.argv[3])
for _ in range(int(sys.argv[2])):
    if rest_s:
        time.sleep(rest_s)
    socket.send(b"%.9f" % time.monotonic())
    socket.recv()
"""
_RELAY = """
import os, socket, sys, time, zmq
near, far = socket.socketpair()
if os.fork():
    notices = zmq.Context().socket(zmq.SUB)
    notices.connect(sys.argv[1])
    notices.subscribe(b"")
    while True:
        near.send(notices.recv())
near.close()
while far.recv(100):
    print(time.monotonic(), flush=True)
"""
_DRAIN = """
import zmq
from procguard.wire.codec import encode
from procguard.wire.messages import Heartbeat, Incarnation, Settings, Welcome
from procguard.wire.protocol import KIND_OF
router = zmq.Context().socket(zmq.ROUTER)
print(router.bind_to_random_port("tcp://127.0.0.1"), flush=True)
welcome = encode(Welcome(1, Incarnation(1, 1), 1, 0, Settings(0.1, 1.0, 5.0, 0.3, 60.0)))
poller = zmq.Poller()
poller.register(router, zmq.POLLIN)
kind = KIND_OF[Heartbeat]
recv = router.recv
noblock = int(zmq.NOBLOCK)
while True:
    poller.poll()
    try:
        while True:
            peer = recv(noblock)
            frame = recv(noblock)
            if frame[2] != kind:
                router.send_multipart([peer, welcome])
    except zmq.Again:
        pass
"""
_SENDER = """
import socket, sys
blob = b"x" * int(sys.argv[1])
server = socket.create_server(("127.0.0.1", 0))
print(server.getsockname()[1], flush=True)
while True:
    with server.accept()[0] as connection:
        connection.sendall(blob)
"""
_ROUNDS = """
import sys, zmq
router = zmq.Context().socket(zmq.ROUTER)
print(router.bind_to_random_port("tcp://127.0.0.1"), flush=True)
count, answer = int(sys.argv[1]), bytes(int(sys.argv[2]))
while True:
    for peer in [router.recv_multipart()[0] for _ in range(count)]:
        router.send_multipart([peer, answer])
"""


_REST_S = 0.1
"""The idle time between messages, so that each one meets sleeping processes, as a failure does."""
_CHUNK_BYTES = 1 << 20
"""The size of each receive call. It was the fastest of the sizes from 64 KiB to 1 GiB."""


def mutex_wakes_ms(count: int) -> list[float]:
    """Time the wake-up of a robust mutex's waiter after its holder is killed."""
    times = []
    for _ in range(count):
        with _python(_HOLDER) as holder:
            memfd = _line(holder)
            with _python(_WAITER, str(holder.pid), memfd) as waiter:
                _line(waiter)
                _await_asleep(waiter.pid)
                start = time.monotonic()
                os.kill(holder.pid, signal.SIGKILL)
                times.append((float(_line(waiter)) - start) * 1000)
    return times


def zmq_hops_ms(count: int, *, rested: bool = False) -> list[float]:
    """Time one message from a DEALER to a polling ROUTER in another process.

    Messages are sent back to back or, with ``rested``, after both processes have been idle.
    """
    times = []
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        port = router.bind_to_random_port("tcp://127.0.0.1")
        with _python(_ECHO, f"tcp://127.0.0.1:{port}", str(count), str(_REST_S if rested else 0)):
            for _ in range(count):
                router.poll()
                at = time.monotonic()
                peer, sent = router.recv_multipart()
                times.append((at - float(sent)) * 1000)
                router.send_multipart([peer, b""])
    return times


def connection_ends_ms(memory_mib: int, count: int) -> list[float]:
    """Time the closing of a TCP connection after its process, holding ``memory_mib``, is killed."""
    times = []
    with socket.create_server(("127.0.0.1", 0)) as server:
        for _ in range(count):
            connected = _python(_CONNECTED, str(server.getsockname()[1]), str(memory_mib))
            with connected as process, server.accept()[0] as connection:
                connection.recv(len(b"ready"))
                start = time.monotonic()
                process.kill()
                connection.recv(1)
                times.append((time.monotonic() - start) * 1000)
    return times


@contextmanager
def relays(survivors: int) -> Iterator[Callable[[], float]]:
    """Start a PUB socket and ``survivors`` receivers, each behind its own relay process.

    Yields a function that publishes one message and returns the milliseconds until all receivers have it.
    """
    with zmq.Context() as context, context.socket(zmq.XPUB) as publisher, ExitStack() as stack:
        publisher.setsockopt(zmq.XPUB_VERBOSE, 1)  # report every subscriber, not only the first
        address = f"tcp://127.0.0.1:{publisher.bind_to_random_port('tcp://127.0.0.1')}"
        receivers = [stack.enter_context(_python(_RELAY, address)) for _ in range(survivors)]
        for relay in receivers:
            stack.callback(relay.kill)
        for _ in receivers:
            publisher.recv()

        def publish() -> float:
            start = time.monotonic()
            publisher.send(b"a member has failed")
            return (max(float(_line(relay)) for relay in receivers) - start) * 1000

        yield publish


@contextmanager
def bare_drain() -> Iterator[tuple[str, int]]:
    """Run a ROUTER that discards heartbeats and answers any other frame with a Welcome.

    Yields its address and PID.
    """
    with _python(_DRAIN) as drain:
        try:
            yield f"127.0.0.1:{_line(drain)}", drain.pid
        finally:
            drain.kill()


def tcp_transfers_s(size_bytes: int, count: int) -> list[float]:
    """Time TCP transfers between two processes, including the connect, each into newly mapped memory."""
    times = []
    with _python(_SENDER, str(size_bytes)) as sender:
        try:
            address = ("127.0.0.1", int(_line(sender)))
            for _ in range(count):
                start = time.monotonic()
                memory = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
                with socket.create_connection(address) as connection, memoryview(memory) as view:
                    received = 0
                    while received < size_bytes:
                        received += connection.recv_into(view[received : received + _CHUNK_BYTES])
                memory.close()
                times.append(time.monotonic() - start)
        finally:
            sender.kill()
    return times


@contextmanager
def bare_rounds(members: int, answer_bytes: int) -> Iterator[str]:
    """Run a ROUTER that replies to all members once each has sent a request. Yields its address."""
    with _python(_ROUNDS, str(members), str(answer_bytes)) as server:
        try:
            yield f"127.0.0.1:{_line(server)}"
        finally:
            server.kill()


def _python(code: str, *arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen([sys.executable, "-c", code, *arguments], stdout=subprocess.PIPE, text=True)


def _line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def _await_asleep(pid: int) -> None:
    """Wait until the process sleeps on the mutex. It prints "waiting" just before it blocks."""
    deadline = time.monotonic() + 5
    while time.monotonic() < deadline:
        with open(f"/proc/{pid}/stat") as stat:
            if stat.read().rpartition(")")[2].split()[0] == "S":
                return
