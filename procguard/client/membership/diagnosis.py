"""Diagnostics that the lighthouse can request from a trainer: a stack trace, or a TCP probe of its peers."""

from __future__ import annotations

import selectors
import socket
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from procguard.system import stacks
from procguard.wire.diagnosis_messages import Diagnose, Diagnosis
from procguard.wire.messages import TEXT_MAX, clipped

CONNECT_ATTEMPTS = 5
ATTEMPT_INTERVAL_S = 0.25
STACK_FRAMES_MAX = 25
CACHED_ANSWERS_MAX = 32


def unreachable(addresses: Sequence[str]) -> tuple[str, ...]:
    """Return the ``host:port`` addresses that accept no TCP connection in ``CONNECT_ATTEMPTS`` tries.

    A busy or paused peer still counts as reachable, because its kernel completes the TCP handshake. A pause
    of this process cannot cause a failure either, because the attempts continue in the kernel. An address
    that does not resolve is skipped.
    """
    targets = {address: found for address in addresses if (found := _resolve(address))}
    with selectors.PollSelector() as selector:
        try:
            for _ in range(CONNECT_ATTEMPTS):
                for address, candidates in targets.items():
                    for family, sockaddr in candidates:
                        _connect(selector, address, family, sockaddr)
                _drop_reachable(selector, targets)
        except OSError:  # out of file descriptors, which says nothing about the network
            return ()
        finally:
            for key in list(selector.get_map().values()):
                _, sock = key.data
                sock.close()
    return tuple(targets)


def _resolve(address: str) -> list[tuple[int, Any]]:
    host, _, port = address.rpartition(":")
    try:
        found = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)
    except (OSError, ValueError, OverflowError):
        return []
    return [(family, sockaddr) for family, _, _, _, sockaddr in found]


def _connect(selector: selectors.BaseSelector, address: str, family: int, sockaddr: Any) -> None:
    sock = socket.socket(family, socket.SOCK_STREAM)
    sock.setblocking(False)
    sock.connect_ex(sockaddr)
    selector.register(sock, selectors.EVENT_WRITE, (address, sock))


def _drop_reachable(selector: selectors.BaseSelector, targets: dict[str, Any]) -> None:
    """Wait up to ``ATTEMPT_INTERVAL_S`` for pending connections, and drop connected ones from ``targets``."""
    deadline = time.monotonic() + ATTEMPT_INTERVAL_S
    is_last = False
    while targets and not is_last:
        remaining_s = deadline - time.monotonic()
        # Poll once more after the deadline, in case this process was paused while a connection completed.
        is_last = remaining_s <= 0
        for key, _ in selector.select(max(0.0, remaining_s)):
            address, sock = key.data
            selector.unregister(sock)
            with sock, suppress(OSError):
                sock.getpeername()  # raises unless the connection has succeeded
                targets.pop(address, None)


def stack_of(thread_id: int | None) -> str:
    """Return the Python stack of a thread, by default of the main thread."""
    frames = stacks.current_frames()
    frame = frames.get(thread_id or 0) or frames.get(threading.main_thread().ident or 0)
    stack = stacks.stack_of(stacks.walk(frame))[-STACK_FRAMES_MAX:]
    return clipped("".join(traceback.format_list([(*frame, None) for frame in stack]))[-TEXT_MAX:])


def run_in_thread(work: Callable[[], None]) -> None:
    with suppress(RuntimeError):  # out of threads; the lighthouse treats a missing reply as inconclusive
        threading.Thread(target=work, name="procguard-diagnosis", daemon=True).start()


class Diagnostics:
    """Handles ``Diagnose`` requests in background threads, so that they do not delay failure notifications.

    ``token`` identifies this process to the lighthouse.
    """

    def __init__(
        self,
        token: bytes,
        send: Callable[[Diagnosis], None],
        probe: Callable[[Sequence[str]], tuple[str, ...]] = unreachable,
        run: Callable[[Callable[[], None]], None] = run_in_thread,
    ) -> None:
        self._token = token
        self._send = send
        self._probe = probe
        self._run = run
        self._answers: dict[int, list[Diagnosis]] = {}
        """Cached probe results by request number, for retried requests. Empty while the probe is running."""

    def receive(self, request: Diagnose, training_thread: int | None = None) -> None:
        # A request without addresses asks for the stack trace.
        if not request.addresses:
            self._run(
                lambda: self._send(Diagnosis(self._token, request.number, (), stack_of(training_thread)))
            )
            return
        if request.number in self._answers:
            for known in self._answers[request.number]:
                self._send(known)
            return
        answer: list[Diagnosis] = []
        self._answers[request.number] = answer
        if len(self._answers) > CACHED_ANSWERS_MAX:
            del self._answers[next(iter(self._answers))]

        def probe() -> None:
            answer.append(Diagnosis(self._token, request.number, self._probe(request.addresses), ""))
            self._send(answer[0])

        self._run(probe)
