"""The trainer's connection to the lighthouse: blocking calls that drive the ``Requests`` state machine.

Any thread may call it, and a lock serializes the calls. Errors include the address, the setting it came from
and the likely cause.

The *listener* sends the trainer's heartbeats and receives its failure notifications. An *incarnation*
identifies one membership of a replica. The replica gets a new incarnation each time it rejoins.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import NoReturn

from procguard.client.membership.requests import (
    WITHDRAWAL_TIMEOUT_S,
    Effect,
    HeartbeatsLost,
    NewIncarnation,
    RequestKind,
    Requests,
    describe_rejection,
    describe_wait,
)
from procguard.client.membership.session import Reconnect, ToLighthouse
from procguard.errors import (
    LighthouseRejected,
    LighthouseUnreachable,
    ProtocolError,
    QuorumForgone,
    QuorumTimeout,
    ReplicaGroupLost,
    UsageError,
)
from procguard.system.deadlines import Suspensions
from procguard.system.wakeup import Wakeup
from procguard.transport.base import MemberTransport
from procguard.wire import codec
from procguard.wire.listener_messages import IncarnationEnded
from procguard.wire.messages import (
    Blocked,
    Hello,
    Incarnation,
    LeaveReason,
    Participant,
    Quorum,
    StopScope,
    Welcome,
    clipped,
)

_log = logging.getLogger(__name__)

RECEIVE_MAX = 1
"""Frames per read. The first is usually the reply, and polling for more adds latency."""
PROBE_TIMEOUT_S = 1.0
HELLO_ROUNDS_MAX = 2
"""Caps the number of earlier quorum requests that a Hello reports. Higher counts would change nothing."""
WAIT_LOG_AFTER_S = 10.0
"""How long a quorum request waits before logging why. The message repeats whenever the wait has doubled."""


class LighthouseClient:
    """Joins the lighthouse, requests quorums and leaves.

    Args:
        where: the address and where it was set, for error messages.
        on_new_incarnation: called on the requesting thread for each incarnation that the lighthouse assigns.
        on_heartbeats_lost: called on the requesting thread if the listener's heartbeats have timed out.
    """

    def __init__(
        self,
        transport: MemberTransport,
        hello: Hello,
        where: str,
        on_new_incarnation: Callable[[Welcome], None],
        clock: Callable[[], float] = time.monotonic,
        on_heartbeats_lost: Callable[[], None] = lambda: None,
    ) -> None:
        self._transport = transport
        self._codec = codec.ClientCodec(codec.WIRE)
        self._requests = Requests(hello)
        self._where = where
        self._on_new_incarnation = on_new_incarnation
        self._on_heartbeats_lost = on_heartbeats_lost
        self._clock = clock
        self._lock = threading.Lock()
        self._leaving = False
        self._wakeup = Wakeup()

    @property
    def welcome(self) -> Welcome:
        """The most recent ``Welcome``. Available once ``join`` has returned."""
        assert self._requests.welcome is not None
        return self._requests.welcome

    @property
    def epoch(self) -> int:
        """The highest lighthouse generation number seen so far. This is not a training epoch."""
        return self._requests.epoch

    @property
    def incarnation(self) -> Incarnation:
        return self.welcome.incarnation

    @property
    def peer_step(self) -> int | None:
        """The highest step of another live replica, according to the last ``lookup``. None without a reply.

        This replica can heal from a peer if it has committed fewer steps than the peer.
        """
        return self._requests.peer_step

    def begin_round(self, number: int) -> None:
        """Record that this rank has made ``number`` quorum requests, for later ``Hello`` messages to report.

        Call this for a request that goes through the replica group's server instead of this connection.
        """
        if self._requests.hello.rounds < HELLO_ROUNDS_MAX:
            self._requests.hello = self._requests.hello._replace(rounds=number)

    def report_blocked(self, incarnation: Incarnation, text: str) -> None:
        """Ask the lighthouse to evict this incarnation for the reason ``text``. No acknowledgment is sent."""
        with self._lock:
            if not self._leaving:
                self._perform(
                    (ToLighthouse(Blocked(self._requests.hello.token, incarnation, clipped(text))),)
                )

    def join(self, timeout_s: float, topic: bytes = b"") -> Welcome:
        """Join as a member. The lighthouse watches the subscription to ``topic`` to detect a disconnect.

        Raises:
            LighthouseUnreachable: there was no reply in time.
            LighthouseRejected: the lighthouse rejected the request, or another process holds the ID.
        """
        with self._lock:
            if not self._run_request(self._requests.join(self._clock(), topic), timeout_s):
                self._raise_if_rejected()
                self._transport.reconnect()  # drops unsent messages, which would delay close()
                keys = self._transport.explain()
                raise LighthouseUnreachable(explain_unreachable(self._where, timeout_s, keys))
            return self.welcome

    def quorum(
        self,
        participant: Participant,
        timeout_s: float,
        get_end: Callable[[], IncarnationEnded | None] = lambda: None,
        waited_s: float = 0.0,
        stops: Callable[[], StopScope] = lambda: StopScope.NONE,
    ) -> Quorum:
        """Request the next quorum and wait for it.

        Args:
            get_end: returns the listener's report that this incarnation has ended, or None. Polled during the
                wait.
            waited_s: the time that the caller has already waited, for the error message.
            stops: returns the scope of a requested graceful stop: this replica, the whole job, or
                ``StopScope.NONE`` without a request. Polled during the wait.

        Raises:
            QuorumTimeout: no quorum formed in time. The message names what was missing.
            QuorumForgone: this replica is stopping, and a quorum may not form in time.
            LighthouseRejected: the lighthouse no longer accepts this process as a member.
            UsageError: ``leave`` was called before or during the wait.
        """
        requests = self._requests

        def wanted() -> StopScope:
            return max(stops(), requests.drain.scope if requests.drain else StopScope.NONE)

        with self._lock:
            if self._leaving:
                self._raise_shut_down()
            self._check_incarnation_end(get_end)
            if not self._run_request(
                requests.ask(participant, timeout_s, self._clock()), timeout_s, get_end, wanted
            ):
                self._raise_if_rejected()
                why = (requests.is_silent and self._transport.explain()) or describe_wait(requests.waiting)
                raise QuorumTimeout(
                    f"no quorum within {timeout_s + waited_s:g} s at {self._where}: {why}; to wait longer, "
                    "set PROCGUARD_QUORUM_TIMEOUT_SEC"
                )
            assert requests.quorum is not None
            return requests.quorum

    def lookup(self, timeout_s: float, get_end: Callable[[], IncarnationEnded | None] = lambda: None) -> str:
        """Return the address of the group's server, or "" on a timeout. Rejoins first after an eviction.

        Raises:
            ReplicaGroupLost: the replica cannot rejoin, because other processes have taken its ID.
        """
        requests = self._requests

        def eviction() -> IncarnationEnded | None:
            end = get_end()
            return end if end is not None and end.cause.is_suspicion else None

        with self._lock:
            if self._leaving:
                self._raise_shut_down()
            if requests.group_end is not None:
                return ""
            self._check_incarnation_end(eviction)
            self._run_request(requests.lookup(self._clock()), timeout_s, eviction)
            if requests.refusal is not None:
                raise ReplicaGroupLost(
                    f"replica group {requests.hello.replica_id} cannot rejoin ({requests.refusal.text}); "
                    "restart all of its ranks"
                )
            return requests.group_address

    def leave(self, step: int, timeout_s: float, reason: LeaveReason = LeaveReason.UNSTATED) -> bool:
        """Announce the departure, and return whether the lighthouse acknowledged it in time.

        Safe in any thread. It interrupts a call in progress, and only ``close`` may follow.
        """
        self._leaving = True
        self._wakeup.wake()
        with self._lock:
            return self._run_request(self._requests.leave(step, self._clock(), reason), timeout_s)

    def close(self) -> None:
        """Close the connection."""
        with self._lock:
            self._transport.close()
            self._wakeup.close()

    def _run_request(
        self,
        effects: tuple[Effect, ...],
        timeout_s: float,
        get_end: Callable[[], IncarnationEnded | None] = lambda: None,
        stops: Callable[[], StopScope] = lambda: StopScope.NONE,
    ) -> bool:
        """Run a request to completion. Return False on a timeout or a permanent rejection."""
        requests = self._requests
        began_at = self._clock()
        deadline = began_at + timeout_s
        stop_at = inf
        log_at = began_at + WAIT_LOG_AFTER_S if requests.pending is RequestKind.QUORUM else inf
        suspensions = Suspensions(began_at)
        self._perform(effects)
        while not requests.done:
            if self._leaving and requests.pending is not RequestKind.LEAVE:
                self._raise_shut_down()
            now = self._clock()
            if wanted := stops():
                stop_at = min(stop_at, requests.stop_deadline(now))
                if requests.quorum_may_never_form or now >= stop_at:
                    self._withdraw_request(wanted, now)
                    return True
            if now >= deadline or requests.refused:
                requests.clear_pending()
                return False
            if now >= log_at:
                log_at += now - began_at
                why = describe_wait(requests.waiting)
                _log.warning("No quorum for %.0f s, still waiting: %s", now - began_at, why)
            wait_s = min(requests.next_deadline(), deadline, log_at) - now
            if self._transport.wait(max(0.0, wait_s), (self._wakeup.fileno(),)):
                self._wakeup.clear()
            if suspended_s := suspensions.since_last(self._clock()):
                deadline += suspended_s
                requests.extend(suspended_s)
            self._check_incarnation_end(get_end)
            for frame in self._transport.receive(RECEIVE_MAX):
                self._receive(frame)
            if requests.done:
                break
            self._perform(requests.time_passed(self._clock()))
        return True

    def _withdraw_request(self, stops: StopScope, now: float) -> None:
        """Withdraw the quorum request and raise ``QuorumForgone``, unless a quorum has formed meanwhile."""
        requests = self._requests
        all_wait = requests.quorum_may_never_form and not requests.is_silent
        is_answered = self._run_request(requests.withdraw(stops, now), WITHDRAWAL_TIMEOUT_S)
        if requests.quorum is None:
            why = describe_wait(requests.waiting)
            all_wait = all_wait and is_answered and not requests.has_incarnation_ended
            text = f"stop requested while waiting for a quorum: {why}"
            reason = requests.drain.reason if requests.drain else ""
            raise QuorumForgone(text, stops, reason, all_wait=all_wait)

    def _check_incarnation_end(self, get_end: Callable[[], IncarnationEnded | None]) -> None:
        """Stop using the current incarnation in requests if the listener has reported its end."""
        end = get_end()
        if end is not None:
            self._perform(self._requests.incarnation_ended(end.incarnation, end.epoch))

    def _receive(self, frame: bytes) -> None:
        try:
            message = self._codec.decode(frame)
        except ProtocolError:
            return  # probably another protocol version; the request will time out
        earlier = self._requests.refusal
        self._perform(self._requests.receive(message, self._clock()))
        refusal = self._requests.refusal
        if refusal is not None and earlier is None and not self._requests.refused:
            text = describe_rejection(refusal, self._requests.hello.replica_id)
            _log.warning("The lighthouse at %s rejected the request, retrying: %s", self._where, text)

    def _perform(self, effects: tuple[Effect, ...]) -> None:
        for effect in effects:
            if isinstance(effect, ToLighthouse):
                self._transport.send(self._codec.encode(effect.message))
            elif isinstance(effect, NewIncarnation):
                self._on_new_incarnation(effect.welcome)
            elif isinstance(effect, HeartbeatsLost):
                self._on_heartbeats_lost()
            elif isinstance(effect, Reconnect):
                if self._requests.welcome is None:
                    why = _diagnose_silence(self._where, self._transport.explain())
                    _log.warning("No response from the lighthouse at %s, retrying: %s", self._where, why)
                self._transport.reconnect()

    def _raise_shut_down(self) -> NoReturn:
        self._requests.clear_pending()
        raise UsageError("this Manager is shut down")

    def _raise_if_rejected(self) -> None:
        refusal = self._requests.refusal
        if refusal is not None:
            text = describe_rejection(refusal, self._requests.hello.replica_id)
            raise LighthouseRejected(f"the lighthouse at {self._where} rejected the request: {text}")


def explain_unreachable(where: str, timeout_s: float, keys: str = "") -> str:
    """Probe the address and describe the likely cause. ``keys`` describes a key problem, if any."""
    return f"no lighthouse answered at {where} within {timeout_s:g} s: {_diagnose_silence(where, keys)}"


def _diagnose_silence(where: str, keys: str) -> str:
    host, _, port = where.split(" ", 1)[0].rpartition(":")
    return keys or _probe(host.strip("[]"), int(port))


def _probe(host: str, port: int) -> str:
    start = f"start one with `procguard-lighthouse --port {port}`"
    try:
        with socket.create_connection((host, port), timeout=PROBE_TIMEOUT_S):
            return (
                f"the server accepts connections but does not speak ProcGuard's protocol; check that {port} "
                "is the lighthouse's --port (the next port carries only notifications)"
            )
    except socket.gaierror as error:
        return f"the name {host!r} does not resolve ({error.strerror}); check PROCGUARD_LIGHTHOUSE"
    except ConnectionRefusedError:
        return (
            f"nothing is listening on port {port} of {host}; {start}, or set PROCGUARD_LIGHTHOUSE=HOST:PORT"
        )
    except TimeoutError:
        return (
            f"{host} does not respond on port {port}; check that the host is up and that no firewall blocks "
            "the port"
        )
    except OSError as error:
        return f"{os.strerror(error.errno or 0)}; check PROCGUARD_LIGHTHOUSE"


def local_address_toward(host: str, port: int, timeout_s: float = 0.0) -> str:
    """Return the local address that routes to ``host``, without sending anything.

    Raises:
        LighthouseUnreachable: the name did not resolve, or had no route, for ``timeout_s``.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        problem = "no route"
        try:
            for family, kind, protocol, _, address in socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM):
                with suppress(OSError), socket.socket(family, kind, protocol) as probe:
                    probe.connect(address)
                    return str(probe.getsockname()[0])
        except OSError as error:
            problem = str(error)
        if time.monotonic() >= deadline:
            raise LighthouseUnreachable(
                f"cannot reach the lighthouse at {host}:{port} after {timeout_s:g} s ({problem}); check the "
                "host name and the network"
            )
        time.sleep(0.1)
