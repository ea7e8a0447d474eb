"""The ZeroMQ channel between the guard (the process supervisor) and its workers: ``adapter_type: zmq``.

Workers use ``procguard.client`` to send heartbeats and to answer the guard's commands. The channel reuses the
transport and the ``Hello`` and ``Heartbeat`` messages of the lighthouse (the quorum server), so it also
reconnects automatically and tolerates malformed frames.

A single thread owns the transport. Callers queue their commands for that thread, and block until an answer
with the same sequence number arrives.

If the transport fails because of a bug or resource exhaustion, the adapter synthesizes heartbeats for the
workers that were connected. Otherwise the guard would treat healthy workers as failed.
"""

from __future__ import annotations

import json
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from itertools import count
from typing import Any, NamedTuple

from procguard.errors import ProtocolError, UsageError
from procguard.guard.communication.base import CommandAnswer, CommunicationAdapter, encode_arguments
from procguard.guard.communication.workers import WorkerConnections
from procguard.system.threads import start_thread
from procguard.transport.base import Frame, HandshakeFailed, LighthouseTransport
from procguard.transport.zmq.lighthouse_transport import ZmqLighthouseTransport
from procguard.wire.guard_messages import GUARD, Answer, Command, FromGuard
from procguard.wire.legacy import is_legacy, reject_legacy
from procguard.wire.messages import DATA_BYTES_MAX, Heartbeat, Hello, Settings, Welcome

DEFAULT_PORT = 29520
WAIT_S_MAX = 1.0
FRAMES_COUNT_MAX = 1_000
COMMANDS_COUNT_MAX = 10_000
CLOSE_TIMEOUT_S = 5.0
WARNING_INTERVAL_S = 1.0
NAME_CHARACTERS_MAX = 255
LOST = "the connection to the workers was lost; see the guard's log for the cause"

_log = logging.getLogger(__name__)


class _PendingCommand:
    def __init__(self) -> None:
        self.done = threading.Event()
        self.answer = CommandAnswer(False, error="the adapter was closed while the command was pending")


class _Outgoing(NamedTuple):
    worker_id: str
    command: Command


class ZMQCommunicationAdapter(CommunicationAdapter):
    """Exchanges heartbeats and commands with workers over ZeroMQ.

    Args:
        host: The local address to listen on. Connections are not authenticated, so prefer loopback.
        port_base: The port for workers. ``port_base + 1`` is also used. 0 selects free ports, in which case
            workers cannot reconnect after a guard restart.
        timeout: Command timeout in milliseconds.
        heartbeat_interval_s: How often workers are told to send a heartbeat.
        heartbeat_timeout_s: The heartbeat timeout that is sent to workers. ``ProcessMonitor`` enforces it.
        open_transport: Factory for the listening transport.
    """

    def __init__(
        self,
        host: str = "127.0.0.1",
        port_base: int = DEFAULT_PORT,
        timeout: int = 5000,
        *,
        heartbeat_interval_s: float = 1.0,
        heartbeat_timeout_s: float = 10.0,
        open_transport: Callable[[str, int], LighthouseTransport] = ZmqLighthouseTransport,
    ) -> None:
        self._host = host
        self._port_base = port_base
        self._timeout_s = timeout / 1000
        self._settings = Settings(
            heartbeat_interval_s, heartbeat_timeout_s, heartbeat_timeout_s, heartbeat_timeout_s, 0.0
        )
        self._open_transport = open_transport
        self._lock = threading.Lock()
        self._registered: set[str] = set()
        self._connections: WorkerConnections | None = None
        self._transport: LighthouseTransport | None = None
        self._thread: threading.Thread | None = None
        self._closing = False
        self._exit_event = threading.Event()
        """Tells the current transport thread to stop synthesizing heartbeats and exit."""
        self._assumed_alive: set[str] = set()
        """After a transport failure, each of these workers gets synthesized heartbeats until it restarts."""
        self._address = ""
        self._outbox: deque[_Outgoing] = deque()
        self._pending_commands: dict[int, _PendingCommand] = {}
        # Sequence numbers start at a random value, because answers to a previous guard may still arrive.
        self._sequence_numbers = count(int.from_bytes(os.urandom(6), "big"))
        self._legacy_workers: set[str] = set()
        self._warned_at = -WARNING_INTERVAL_S

    # --- called by the guard ------------------------------------------------------------------------

    def initialize(self) -> None:
        with self._lock:
            if self._transport is not None:
                return
            try:
                transport = self._open_transport(self._host, self._port_base)
            except UsageError as error:
                where = f"host {self._host!r}, port_base {self._port_base}"
                hint = (
                    "possibly by another guard; stop it or choose another port_base (port_base + 1 is also "
                    "used)"
                )
                raise UsageError(f"communication.adapter_config: {where}: {error}; {hint}") from None
            self._connections = WorkerConnections(
                time.time_ns() // 1_000_000, transport.notice_port, self._settings
            )
            for worker_id in self._registered:
                self._connections.register(worker_id)
            self._exit_event.set()  # a previous thread may still be synthesizing heartbeats
            self._exit_event = threading.Event()
            self._assumed_alive.clear()
            self._transport = transport
            self._closing = False
            self._address = self._address_of(transport.port)
            self._thread = start_thread(
                "procguard-workers", self._run, transport, self._connections, self._exit_event
            )

    def close(self) -> None:
        with self._lock:
            transport = self._transport
            thread = self._thread
            self._closing = True
            self._exit_event.set()
            if transport is not None:
                transport.wake()
        if thread is not None and thread is not threading.current_thread():
            thread.join(CLOSE_TIMEOUT_S)

    def register_worker(self, worker_id: str) -> None:
        if not isinstance(worker_id, str) or not 1 <= len(worker_id) <= NAME_CHARACTERS_MAX:
            raise UsageError(
                f"invalid worker_id {worker_id!r}; expected 1 to {NAME_CHARACTERS_MAX} characters"
            )
        with self._lock:
            self._registered.add(worker_id)
            self._assumed_alive.discard(worker_id)
            if self._connections is not None:
                self._connections.register(worker_id)

    def unregister_worker(self, worker_id: str) -> None:
        with self._lock:
            self._registered.discard(worker_id)
            self._assumed_alive.discard(worker_id)
            if self._connections is not None:
                self._connections.unregister(worker_id)

    def request(
        self,
        worker_id: str,
        command: str,
        arguments: Mapping[str, Any] | None = None,
        timeout_s: float | None = None,
    ) -> CommandAnswer:
        if threading.current_thread() is self._thread:
            raise UsageError("a heartbeat callback cannot send commands; use another thread")
        encoded = _encode_command_arguments(command, arguments)
        waiting = _PendingCommand()
        number = next(self._sequence_numbers)
        with self._lock:
            rejection = self._rejection_reason(worker_id)
            if rejection or self._transport is None:
                return CommandAnswer(False, error=rejection)
            self._pending_commands[number] = waiting
            self._outbox.append(_Outgoing(worker_id, Command(number, command, encoded)))
            self._transport.wake()
        timeout_s = self._timeout_s if timeout_s is None else timeout_s
        answered = waiting.done.wait(timeout_s)
        with self._lock:
            self._pending_commands.pop(number, None)
        if not answered:
            return CommandAnswer(False, error=f"worker {worker_id!r} did not answer within {timeout_s:g} s")
        return waiting.answer

    def send_heartbeat(self, worker_id: str) -> bool:
        with self._lock:
            if self._thread is None or self._closing or worker_id not in self._registered:
                return False
        self._report_heartbeats(worker_id)
        return True

    def connected_workers(self) -> list[str]:
        with self._lock:
            return (
                self._connections.connected() if self._connections is not None and not self._closing else []
            )

    @property
    def address(self) -> str:
        """The ``host:port`` that workers connect to. Available after ``initialize``."""
        assert self._address, "initialize() opens the port"
        return self._address

    def _address_of(self, port: int) -> str:
        loopback_by_wildcard = {"0.0.0.0": "127.0.0.1", "*": "127.0.0.1", "::": "::1"}
        host = loopback_by_wildcard.get(self._host, self._host)
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def environment(self, worker_id: str) -> dict[str, str]:
        return {"PROCGUARD_GUARD": self.address, "PROCGUARD_WORKER_ID": worker_id}

    def _rejection_reason(self, worker_id: str) -> str:
        if self._closing:
            return "the adapter is closed"
        if self._transport is None or self._connections is None:
            return LOST if self._thread else "the adapter is closed"
        if not self._connections.is_registered(worker_id):
            return f"no worker {worker_id!r} is registered"
        if self._connections.peer_of(worker_id) is None:
            return (
                f"worker {worker_id!r} has not connected; it must use beat() or Heart from procguard.client"
            )
        if len(self._pending_commands) >= COMMANDS_COUNT_MAX:
            return f"too many pending commands (limit: {COMMANDS_COUNT_MAX}); retry later"
        return ""

    # --- the transport thread -----------------------------------------------------------------------

    def _run(
        self, transport: LighthouseTransport, connections: WorkerConnections, exit_event: threading.Event
    ) -> None:
        connected: list[str] = []
        try:
            while not self._closing:
                self._run_once(transport, connections)
        except Exception:  # noqa: BLE001 - logged; the guard continues without the transport
            _log.exception(
                "The connection to the workers was lost; commands and heartbeat monitoring are unavailable"
            )
            with self._lock:
                connected = connections.connected()
        with self._lock:
            self._assumed_alive = set(connected)
            self._transport = self._connections = None
            for waiting in self._pending_commands.values():
                if not self._closing:
                    waiting.answer = CommandAnswer(False, error=LOST)
                waiting.done.set()
            self._outbox.clear()
        transport.close()
        while connected and not exit_event.wait(WAIT_S_MAX):
            with self._lock:
                assumed_alive = sorted(self._assumed_alive)
            for worker_id in assumed_alive:
                self._report_heartbeats(worker_id)

    def _run_once(self, transport: LighthouseTransport, connections: WorkerConnections) -> None:
        transport.wait(WAIT_S_MAX)
        self._send_outbox(transport, connections)
        for inbound in transport.drain(FRAMES_COUNT_MAX):
            if isinstance(inbound, Frame):
                self._receive(transport, connections, inbound)
            elif isinstance(inbound, HandshakeFailed):
                self._warn(inbound.text)

    def _send_outbox(self, transport: LighthouseTransport, connections: WorkerConnections) -> None:
        while True:
            with self._lock:
                if not self._outbox:
                    return
                outgoing = self._outbox.popleft()
                peer = connections.peer_of(outgoing.worker_id)
            if peer is None or not transport.send(peer, GUARD.encode(outgoing.command)):
                error = f"worker {outgoing.worker_id!r} is no longer connected"
                self._complete(outgoing.command.number, CommandAnswer(False, error=error))

    def _receive(self, transport: LighthouseTransport, connections: WorkerConnections, frame: Frame) -> None:
        try:
            message = GUARD.decode(frame.payload)
        except ProtocolError as error:
            self._warn(f"a frame was dropped: {error}")
            return
        reply: FromGuard | None = None
        sender_id = None
        with self._lock:
            if isinstance(message, Heartbeat):
                sender_or_reply = connections.handle_heartbeat(frame.peer, message)
                if isinstance(sender_or_reply, str):
                    sender_id = sender_or_reply
                else:
                    reply = sender_or_reply
            elif isinstance(message, Hello):
                reply = connections.handle_hello(frame.peer, message)
                sender_id = message.replica_id if isinstance(reply, Welcome) else None
        if isinstance(message, Hello) and is_legacy(frame.payload):
            # A worker with an older protocol version is rejected, but stays alive and resends ``Hello``.
            # Count each ``Hello`` as a heartbeat, so that the guard does not treat the worker as failed.
            reply = reject_legacy("worker", message)
            if sender_id is not None and sender_id not in self._legacy_workers:
                self._legacy_workers.add(sender_id)
                _log.warning("%s", reply.text)
        if reply is not None:
            # The level tells which protocol features the worker's release knows, so that it can decode the
            # reply.
            level = message.capability_level if isinstance(message, Hello) else 0
            transport.send(frame.peer, GUARD.encode(reply, level))
        if sender_id is not None:
            self._report_heartbeats(sender_id)
        if isinstance(message, Answer):
            self._complete(message.number, _decode_answer(message))

    def _complete(self, number: int, answer: CommandAnswer) -> None:
        with self._lock:
            waiting = self._pending_commands.get(number)
        if waiting is not None and not waiting.done.is_set():
            waiting.answer = answer
            waiting.done.set()

    def _warn(self, text: str) -> None:
        now = time.monotonic()
        if now - self._warned_at >= WARNING_INTERVAL_S:
            self._warned_at = now
            _log.warning("Worker connection: %s", text)


def _encode_command_arguments(command: str, arguments: Mapping[str, Any] | None) -> bytes:
    encoded = encode_arguments(command, arguments)
    if len(command) > NAME_CHARACTERS_MAX:
        raise UsageError(f"invalid command {command!r}; expected 1 to {NAME_CHARACTERS_MAX} characters")
    if len(encoded) > DATA_BYTES_MAX:
        raise UsageError(
            f"the arguments of {command!r} are {len(encoded)} bytes long (limit: {DATA_BYTES_MAX}); write "
            "them to a file and pass its path"
        )
    return encoded


def _decode_answer(answer: Answer) -> CommandAnswer:
    if not answer.ok:
        return CommandAnswer(False, error=answer.error or "the worker gave no reason")
    try:
        return CommandAnswer(True, json.loads(answer.result))
    except (ValueError, RecursionError):
        return CommandAnswer(False, error="the worker's response is not valid JSON")
