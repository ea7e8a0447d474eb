"""The trainer's blocking client for the lighthouse. It does the I/O for the ``Requests`` state machine.

The client is thread-safe: a lock serializes its calls. It sends no heartbeats, which are the job of the
trainer's monitor process (the *listener*).

An *incarnation* is one period of a replica's membership in the job. Each rejoin starts a new one.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections.abc import Callable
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
    QuorumAbandoned,
    QuorumTimeout,
    ReplicaGroupLost,
    UsageError,
)
from procguard.system.deadlines import SuspensionDetector
from procguard.system.logs import once_per_console
from procguard.system.network.addresses import address_toward, is_loopback, is_remote_address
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
_log.addFilter(once_per_console)

MESSAGES_PER_READ = 1
"""Read one message at a time: the first is usually the reply, and polling for more adds latency."""
PROBE_TIMEOUT_S = 1.0
LOOPBACK_PREFIXES = ("127.", "::1", "localhost")
"""How loopback addresses begin. This is cheaper to test in every step than ``is_loopback``."""
REPORTED_REQUEST_COUNT_MAX = 2
"""A ``Hello`` reports how many quorums this process has requested: none, one, or "two or more"."""
WAIT_LOG_AFTER_S = 10.0
"""Log a warning after waiting this long for a quorum, and again each time the total wait doubles."""


class LighthouseClient:
    """Joins a job at the lighthouse, requests quorums, and leaves the job.

    Args:
        where: the lighthouse's address and the setting that it came from, for error messages.
        on_new_incarnation: called after each join or rejoin, on the thread that made the request.
        on_heartbeats_lost: called if the listener's heartbeats time out, also on that thread.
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
        self._checked_addresses: set[str] = set()
        self._wakeup = Wakeup()

    @property
    def welcome(self) -> Welcome:
        """The lighthouse's reply to the most recent join. Available once ``join`` has returned."""
        assert self._requests.welcome is not None
        return self._requests.welcome

    @property
    def epoch(self) -> int:
        """The highest lighthouse generation (restart counter) seen so far. Unrelated to training epochs."""
        return self._requests.epoch

    @property
    def incarnation(self) -> Incarnation:
        return self.welcome.incarnation

    @property
    def peer_step(self) -> int | None:
        """The highest step among the other live replicas as of the last ``lookup``, or None if unknown.

        If it is ahead of this replica's step, this replica can recover its state from a peer.
        """
        return self._requests.peer_step

    def set_request_count(self, number: int) -> None:
        """Record how many quorum requests this rank has made. The count is reported on each rejoin.

        The lighthouse uses it to tell a restarted rank from one that has trained. In a multi-rank group,
        quorum requests go through rank 0, so this client cannot count them itself.
        """
        if self._requests.hello.rounds < REPORTED_REQUEST_COUNT_MAX:
            self._requests.hello = self._requests.hello._replace(rounds=number)

    def request_eviction(self, incarnation: Incarnation, text: str) -> None:
        """Ask the lighthouse to evict this replica, giving ``text`` as the reason. There is no reply."""
        with self._lock:
            if not self._leaving:
                self._perform(
                    (ToLighthouse(Blocked(self._requests.hello.token, incarnation, clipped(text))),)
                )

    def join(self, timeout_s: float, topic: bytes = b"") -> Welcome:
        """Join the job.

        ``topic`` is a ZeroMQ topic to which only this trainer's listener subscribes. When the subscription
        ends, the lighthouse knows that the listener has disconnected.

        Raises:
            LighthouseUnreachable: there was no reply in time.
            LighthouseRejected: the request was rejected, for example because the replica ID is in use.
        """
        with self._lock:
            if not self._run_request(self._requests.join(self._clock(), topic), timeout_s):
                self._raise_if_rejected()
                self._transport.reconnect()  # drops unsent messages, which would delay close()
                auth_error = self._transport.explain()
                raise LighthouseUnreachable(explain_unreachable(self._where, timeout_s, auth_error))
            return self.welcome

    def quorum(
        self,
        participant: Participant,
        timeout_s: float,
        get_eviction: Callable[[], IncarnationEnded | None] = lambda: None,
        waited_s: float = 0.0,
        get_stop_scope: Callable[[], StopScope] = lambda: StopScope.NONE,
    ) -> Quorum:
        """Request the next quorum and wait for it.

        Args:
            get_eviction: polled during the wait to detect that this replica was evicted.
            waited_s: how long the caller has already waited. Used only in the timeout message.
            get_stop_scope: polled during the wait to detect a request to stop gracefully.

        Raises:
            QuorumTimeout: no quorum formed in time.
            QuorumAbandoned: a graceful stop was requested, and no quorum formed soon enough.
            LighthouseRejected: the lighthouse no longer accepts this process as a member.
            UsageError: ``leave`` was called before or during the wait.
        """
        requests = self._requests

        def effective_stop_scope() -> StopScope:
            return max(get_stop_scope(), requests.drain.scope if requests.drain else StopScope.NONE)

        with self._lock:
            if self._leaving:
                self._raise_shut_down()
            self._check_eviction(get_eviction)
            if not self._run_request(
                requests.request_quorum(participant, timeout_s, self._clock()),
                timeout_s,
                get_eviction,
                effective_stop_scope,
            ):
                self._raise_if_rejected()
                why = (requests.is_silent and self._transport.explain()) or describe_wait(requests.waiting)
                raise QuorumTimeout(
                    f"no quorum within {timeout_s + waited_s:g} s at {self._where}: {why}; to wait longer, "
                    "set PROCGUARD_QUORUM_TIMEOUT_SEC"
                )
            assert requests.quorum is not None
            if participant.address.startswith(LOOPBACK_PREFIXES):
                self._report_remote_peers(participant.address, requests.quorum)
            return requests.quorum

    def _report_remote_peers(self, own: str, quorum: Quorum) -> None:
        """Log an error if a peer on another host would have to reach the loopback address ``own``."""
        for peer in quorum.participants:
            if peer.address not in self._checked_addresses:
                self._checked_addresses.add(peer.address)
                if is_remote_address(peer.address):
                    _log.error(
                        "This replica advertises %s, which replica %s at %s cannot reach. Replace the "
                        "lighthouse's address %s with one that is not loopback, or pass hostname",
                        own,
                        peer.replica_id,
                        peer.address,
                        self._where,
                    )

    def lookup(
        self, timeout_s: float, get_eviction: Callable[[], IncarnationEnded | None] = lambda: None
    ) -> str:
        """Look up this replica's group server, which runs on rank 0 and coordinates the replica's ranks.

        Returns the server's address, or "" on a timeout or if the group is already known to be lost. If the
        replica was evicted, it rejoins first.

        Raises:
            ReplicaGroupLost: the replica cannot rejoin, because other processes have taken its ID.
        """
        requests = self._requests

        def eviction() -> IncarnationEnded | None:
            end = get_eviction()
            # After a *suspicion*, such as a timeout, all ranks may be alive. After an exit, the group cannot
            # rejoin.
            return end if end is not None and end.cause.is_suspicion else None

        with self._lock:
            if self._leaving:
                self._raise_shut_down()
            if requests.group_loss_cause is not None:
                return ""
            self._check_eviction(eviction)
            self._run_request(requests.lookup(self._clock()), timeout_s, eviction)
            if requests.rejection is not None:
                raise ReplicaGroupLost(
                    f"replica group {requests.hello.replica_id} cannot rejoin ({requests.rejection.text}); "
                    "restart all of its ranks"
                )
            return requests.group_address

    def leave(
        self,
        step: int,
        timeout_s: float,
        reason: LeaveReason = LeaveReason.UNSTATED,
        is_main: bool | None = None,
    ) -> bool:
        """Leave the job, and return whether the lighthouse acknowledged that in time.

        This interrupts a blocking call in another thread. Only ``close`` may be called afterward.
        """
        self._leaving = True
        self._wakeup.wake()
        with self._lock:
            return self._run_request(self._requests.leave(step, self._clock(), reason, is_main), timeout_s)

    def close(self) -> None:
        with self._lock:
            self._transport.close()
            self._wakeup.close()

    def _run_request(
        self,
        effects: tuple[Effect, ...],
        timeout_s: float,
        get_eviction: Callable[[], IncarnationEnded | None] = lambda: None,
        get_stop_scope: Callable[[], StopScope] = lambda: StopScope.NONE,
    ) -> bool:
        """Run a request to completion. Return False on a timeout or a permanent rejection."""
        requests = self._requests
        began_at = self._clock()
        deadline = began_at + timeout_s
        stop_at = inf
        log_at = began_at + WAIT_LOG_AFTER_S if requests.pending is RequestKind.QUORUM else inf
        suspensions = SuspensionDetector(began_at)
        self._perform(effects)
        while not requests.done:
            if self._leaving and requests.pending is not RequestKind.LEAVE:
                self._raise_shut_down()
            now = self._clock()
            if wanted := get_stop_scope():
                stop_at = min(stop_at, requests.stop_deadline(now))
                if requests.quorum_may_never_form or now >= stop_at:
                    self._withdraw_request(wanted, now)
                    return True
            if now >= deadline or requests.is_permanently_rejected:
                requests.clear_pending()
                return False
            if now >= log_at:
                log_at += now - began_at
                why = describe_wait(requests.waiting)
                _log.warning("No quorum for %.0f s, still waiting: %s", now - began_at, why)
            wait_s = min(requests.next_deadline(), deadline, log_at) - now
            if self._transport.wait(max(0.0, wait_s), (self._wakeup.fileno(),)):
                self._wakeup.clear()
            # Time for which this process was suspended, as by SIGSTOP, does not count toward the timeout.
            if suspended_s := suspensions.tick(self._clock()):
                deadline += suspended_s
                requests.extend_deadline(suspended_s)
            self._check_eviction(get_eviction)
            for frame in self._transport.receive(MESSAGES_PER_READ):
                self._receive(frame)
            if requests.done:
                break
            self._perform(requests.time_passed(self._clock()))
        return True

    def _withdraw_request(self, scope: StopScope, now: float) -> None:
        """Withdraw the quorum request in order to stop. Raises unless its quorum has already formed."""
        requests = self._requests
        # ``all_wait`` means that every live replica is waiting too, so none is training. They can then agree
        # on which one saves the final checkpoint (``StepMachine.adopt_placeholder``).
        all_wait = requests.quorum_may_never_form and not requests.is_silent
        is_answered = self._run_request(requests.withdraw(scope, now), WITHDRAWAL_TIMEOUT_S)
        if requests.quorum is None:
            why = describe_wait(requests.waiting)
            all_wait = all_wait and is_answered and not requests.has_incarnation_ended
            text = f"stop requested while waiting for a quorum: {why}"
            reason = requests.drain.reason if requests.drain else ""
            raise QuorumAbandoned(text, scope, reason, all_wait=all_wait)

    def _check_eviction(self, get_eviction: Callable[[], IncarnationEnded | None]) -> None:
        end = get_eviction()
        if end is not None:
            self._perform(self._requests.incarnation_ended(end.incarnation, end.epoch))

    def _receive(self, frame: bytes) -> None:
        try:
            message = self._codec.decode(frame)
        except ProtocolError:
            return  # probably a protocol version mismatch; the request will time out
        earlier = self._requests.rejection
        self._perform(self._requests.receive(message, self._clock()))
        rejection = self._requests.rejection
        if rejection is not None and earlier is None and not self._requests.is_permanently_rejected:
            text = describe_rejection(rejection, self._requests.hello.replica_id)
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
        rejection = self._requests.rejection
        if rejection is not None:
            text = describe_rejection(rejection, self._requests.hello.replica_id)
            raise LighthouseRejected(f"the lighthouse at {self._where} rejected the request: {text}")


def explain_unreachable(where: str, timeout_s: float, auth_error: str = "") -> str:
    """Return an error message that gives the likely reason why the lighthouse does not respond.

    The reason is ``auth_error`` if there is one. Otherwise it is found by probing the address.
    """
    return f"no lighthouse answered at {where} within {timeout_s:g} s: {_diagnose_silence(where, auth_error)}"


def _diagnose_silence(where: str, auth_error: str) -> str:
    host, _, port = where.split(" ", 1)[0].rpartition(":")
    return auth_error or _probe(host.strip("[]"), int(port))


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
    """Return the address at which the other clients of the lighthouse on ``host`` can reach this host.

    Raises:
        LighthouseUnreachable: ``host`` is still unresolvable or unroutable after ``timeout_s``.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            address = address_toward(host)
        except OSError as error:
            problem = str(error)
        else:
            if is_loopback(address) and not is_loopback(host):
                _log.warning(
                    "%s resolves to a loopback address, and no other was found, so other hosts cannot reach "
                    "this one. If the job has several, set GLOO_SOCKET_IFNAME to an interface that is up",
                    host,
                )
            return address
        if time.monotonic() >= deadline:
            raise LighthouseUnreachable(
                f"cannot reach the lighthouse at {host}:{port} after {timeout_s:g} s ({problem}); check the "
                "host name and the network"
            )
        time.sleep(0.1)
