"""A fake HTTP guard that records remote agents' messages and sends commands. It does no recovery."""

from __future__ import annotations

import re
import socket
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, urlsplit

from procguard.guard.remote.messages import (
    CommandResult,
    CommandVerb,
    EventKind,
    Heartbeat,
    HeartbeatAnswer,
    LogEnd,
    Registered,
    Registration,
    RemoteCommand,
    RemoteEvent,
)
from tests.harness.waiting import until


class FakeGuard:
    """The guard as a remote agent sees it. ``restart`` simulates a guard crash and restart."""

    def __init__(self, *, timeout_s: float = 2.0, recovers: bool = False, token: str = "") -> None:
        self.timeout_s, self.recovers, self.token = timeout_s, recovers, token
        self.epoch = 1
        self.registrations: list[Registration] = []
        self.heartbeats: list[Heartbeat] = []
        self.events: list[RemoteEvent] = []
        self.results: dict[int, CommandResult] = {}
        self.logs = {"stdout": bytearray(), "stderr": bytearray()}
        self.refusal: tuple[int, str] | None = None
        self.changed = threading.Condition()
        self._commands: list[RemoteCommand] = []
        self._number = 0
        self._event_seq = 0
        self._server: _Server | None = None
        self.port = 0
        self.start()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def start(self) -> None:
        self._server = _Server(self, self.port)
        self.port = self._server.server_address[1]
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()

    def close(self) -> None:
        if self._server is not None:
            server, self._server = self._server, None
            server.shutdown()
            server.server_close()
            server.cut()
            with self.changed:
                self.changed.notify_all()

    def restart(self) -> None:
        """Simulate a new guard, which has no registrations and numbers its commands from 1."""
        self.close()
        with self.changed:
            self.epoch += 1
            self.registrations.clear()
            self._commands.clear()
            self._number = 0
        self.start()

    def command(self, verb: CommandVerb, **fields: Any) -> CommandResult:
        """Send a command to the remote agent and wait for its result."""
        number = self.ask(verb, **fields)
        return until(lambda: self.results.get(number), f"the result of {verb}")

    def ask(self, verb: CommandVerb, **fields: Any) -> int:
        with self.changed:
            self._number += 1
            self.results.pop(self._number, None)
            self._commands.append(RemoteCommand(number=self._number, verb=verb, **fields))
            self.changed.notify_all()
            return self._number

    def event(self, kind: EventKind, after: int = 0) -> RemoteEvent:
        """Wait for the first event of this kind whose sequence number is greater than ``after``."""
        return until(
            lambda: next((e for e in list(self.events) if e.kind is kind and e.seq > after), None), str(kind)
        )

    # --- requests

    def register(self, registration: Registration) -> Registered:
        with self.changed:
            self.registrations.append(registration)
            self._event_seq = max(self._event_seq, registration.next_event - 1)
        return Registered(
            epoch=self.epoch,
            heartbeat_interval_s=self.timeout_s / 4,
            heartbeat_timeout_s=self.timeout_s,
            recovers=self.recovers,
            log_ends={stream: len(content) for stream, content in self.logs.items()},
        )

    def heartbeat(self, heartbeat: Heartbeat) -> HeartbeatAnswer | None:
        with self.changed:
            if not self.registrations or heartbeat.epoch != self.epoch:
                return None
            self.heartbeats.append(heartbeat)
            for event in heartbeat.events:
                if event.seq > self._event_seq:
                    assert event.seq == self._event_seq + 1, "an event is lost"
                    self._event_seq = event.seq
                    self.events.append(event)
            for result in heartbeat.results:
                self.results.setdefault(result.number, result)
            self.changed.wait_for(
                lambda: self._server is None or self._after(heartbeat.received), heartbeat.wait_s
            )
            return HeartbeatAnswer(
                epoch=self.epoch, event_seq=self._event_seq, commands=self._after(heartbeat.received)
            )

    def append(self, stream: str, offset: int, content: bytes) -> LogEnd:
        with self.changed:
            log = self.logs[stream]
            assert offset <= len(log), "the upload left a gap in the log"
            log += content[len(log) - offset :]
            return LogEnd(end=len(log))

    def _after(self, received: int) -> tuple[RemoteCommand, ...]:
        return tuple([command for command in self._commands if command.number > received])


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    block_on_close = False
    allow_reuse_address = True

    def __init__(self, manager: FakeGuard, port: int) -> None:
        self.manager = manager
        self.open: set[socket.socket] = set()
        super().__init__(("127.0.0.1", port), _Requests)

    def process_request(self, request: Any, client_address: Any) -> None:
        self.open.add(request)
        super().process_request(request, client_address)

    def shutdown_request(self, request: Any) -> None:
        self.open.discard(request)
        super().shutdown_request(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore errors, since remote agents may disconnect at any time."""

    def cut(self) -> None:
        """Drop all connections, as if the server process had been killed."""
        for connection in list(self.open):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


class _Requests(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: _Server

    def do_POST(self) -> None:
        manager = self.server.manager
        body = self.rfile.read(int(self.headers["Content-Length"]))
        parts = urlsplit(self.path)
        if manager.token and self.headers["Authorization"] != f"Bearer {manager.token}":
            self._answer(401, '{"error": {"what": "the token is wrong", "why": "", "remedy": ""}}')
        elif manager.refusal is not None:
            status, text = manager.refusal
            self._answer(status, f'{{"error": {{"what": "{text}", "why": "", "remedy": ""}}}}')
        elif parts.path == "/api/workers/register":
            self._answer(200, manager.register(Registration.model_validate_json(body)).model_dump_json())
        elif parts.path.endswith("/heartbeat"):
            answer = manager.heartbeat(Heartbeat.model_validate_json(body))
            if answer is None:
                self._answer(410, '{"error": {"what": "not registered", "why": "", "remedy": "register"}}')
            else:
                self._answer(200, answer.model_dump_json())
        elif found := re.fullmatch(r"/api/workers/[^/]+/logs/(\w+)", parts.path):
            offset = int(parse_qs(parts.query)["offset"][0])
            self._answer(200, manager.append(found[1], offset, body).model_dump_json())
        else:
            self._answer(404, "{}")

    def _answer(self, status: int, text: str) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, format: str, *arguments: Any) -> None:
        """Suppress request logging."""
