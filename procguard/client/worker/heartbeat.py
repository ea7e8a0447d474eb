"""Sends a worker's heartbeats to its guard (process supervisor), and runs the guard's commands.

The ``Heart`` class is the worker's connection to the guard. It has two modes:

- The program calls ``Heart.beat()`` in its main loop, which proves that the loop is not hung. Commands run
  inside ``beat()``. ``report_progress()`` also sends a heartbeat.
- ``Heart.start()`` sends heartbeats from a background thread, which proves only that the interpreter is
  alive. Commands run one at a time on another thread, so that a slow one does not look like a hang.

The guard sets ``PROCGUARD_GUARD`` and ``PROCGUARD_WORKER_ID`` for each worker. Without them this module does
nothing, so the same program also runs standalone. No call blocks or fails if the guard is unreachable, and
the worker reconnects to a restarted guard.
"""

from __future__ import annotations

import atexit
import json
import logging
import os
import queue
import secrets
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any

from procguard.client.membership.membership import TOKEN_BYTES, this_process
from procguard.env import Address, WorkerSettings, parse_address, parse_argument, parse_name
from procguard.errors import ProtocolError, UsageError
from procguard.system.threads import JobThread
from procguard.system.wakeup import Wakeup
from procguard.transport.base import MemberTransport
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.wire.codec import ClientCodec
from procguard.wire.guard_messages import GUARD, GUARD_JOB_ID, Answer, Command
from procguard.wire.legacy import GUARD_PROBE, version_mismatch
from procguard.wire.messages import DATA_BYTES_MAX, Heartbeat, Hello, HelloWanted, Phase, Rejected, Welcome

CommandFunction = Callable[[str, Mapping[str, Any]], Any]

EXCHANGE_INTERVAL_S = 0.05
"""Rate limit for socket operations, so that ``beat()`` is cheap in a tight loop."""
HELLO_INTERVAL_S = 0.5
HELLOS_BEFORE_PROBE = 3
RECEIVE_MAX = 100
COMMANDS_WAITING_MAX = 16
ERROR_CHARACTERS_MAX = 1000
JOIN_TIMEOUT_S = 2.0

_log = logging.getLogger(__name__)

_hearts: list[Heart] = []
"""This process's open ``Heart`` objects, oldest first. The guard sends commands only to the newest."""


def keep_alive(*, allow_first: bool) -> bool:
    """Send a heartbeat without running commands. Returns whether this process has a guard.

    ``client.progress`` calls this, possibly from another thread or a signal handler. So if the worker has a
    command handler, received commands wait for the next ``Heart.beat()``.

    Args:
        allow_first: whether this call may send the process's first heartbeat. After the first heartbeat, the
            guard expects regular ones.
    """
    for heart in _hearts[-1:]:
        if heart._pid == os.getpid():
            if not allow_first and not heart._exchange_at:  # no heartbeat was sent yet
                return True
            return heart._beat(defer_commands=heart._on_command is not None)
    return allow_first and _default_heart(os.getpid()).beat()


@lru_cache(maxsize=1)
def _default_heart(pid: int) -> Heart:
    return Heart()


class Heart:
    """A worker's connection to its guard, for heartbeats and commands.

    As a context manager, it sends heartbeats from a background thread.

    Args:
        on_command: Called with the name and arguments of each command. Its JSON-serializable result, or its
            exception, is sent to the guard. By default, all commands are rejected.
        guard: The guard's ``host:port``. Defaults to ``PROCGUARD_GUARD``.
        worker_id: The ID of this worker. Defaults to ``PROCGUARD_WORKER_ID``.

    Raises:
        UsageError: If the address or worker ID is invalid (``ConfigError`` for an environment variable).
    """

    def __init__(
        self,
        on_command: CommandFunction | None = None,
        *,
        guard: str | None = None,
        worker_id: str | None = None,
        environ: Mapping[str, str] = os.environ,
        clock: Callable[[], float] = time.monotonic,
        connect: Callable[[Address], MemberTransport] | None = None,
    ) -> None:
        self._on_command = on_command
        self._clock = clock
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._exchange_at = 0.0
        self._thread: threading.Thread | None = None
        self._command_thread: JobThread | None = None
        self._queue_slots = threading.Semaphore(COMMANDS_WAITING_MAX)
        self._answers: queue.SimpleQueue[Answer] = queue.SimpleQueue()
        self._deferred: list[Command] = []
        self._stopping = False
        self._codec = ClientCodec(GUARD)
        self._welcome: Welcome | None = None
        self._guard_has_replied = False
        self._rejection = ""
        self._due_at = 0.0
        self._count = 0
        self._transport: MemberTransport | None = None
        self._address, name = _find_guard(guard, worker_id, environ)
        address = self._address
        if address is None or name is None:
            return
        self._hello = Hello(GUARD_JOB_ID, name, secrets.token_bytes(TOKEN_BYTES), this_process())
        self._wakeup = Wakeup()
        self._transport = connect(address) if connect else ZmqMemberTransport(address.host, address.port)
        atexit.register(self.close)
        # ``keep_alive`` may use only a connection that stands for this process's own worker.
        if guard is None and worker_id is None and environ is os.environ:
            _hearts.append(self)

    @property
    def connected(self) -> bool:
        """Whether the guard has accepted this worker."""
        return self._transport is not None and self._welcome is not None

    def beat(self) -> bool:
        """Send a heartbeat and run pending commands.

        After ``start``, this method only returns whether the heartbeat thread is alive.
        """
        return self._beat(defer_commands=False)

    def _beat(self, *, defer_commands: bool) -> bool:
        if self._transport is None or self._pid != os.getpid():
            return False
        if self._thread is not None:
            return self._thread.is_alive()
        now = self._clock()
        if now < self._exchange_at and (defer_commands or not self._deferred):
            return True
        if not self._lock.acquire(blocking=False):
            return True  # a concurrent or reentrant call is already sending the heartbeat
        try:
            # Check again under the lock, because close() or start() may have run concurrently.
            if self._transport is None or self._thread is not None:
                return self._transport is not None
            self._exchange_at = now + EXCHANGE_INTERVAL_S
            commands = self._exchange(self._transport, now)
            if defer_commands:
                self._deferred = commands
                commands = []
        finally:
            self._lock.release()
        for command in commands:  # run commands outside the lock, because they may call beat()
            answer = self._run_command(command)
            with self._lock:
                if self._transport is not None:
                    self._transport.send(self._codec.encode(answer))
        return True

    def start(self) -> Heart:
        """Send heartbeats from a background thread until ``close`` is called. Idempotent."""
        with self._lock:
            if self._transport is not None and self._thread is None:
                self._welcome = None
                self._due_at = 0.0
                self._thread = threading.Thread(
                    target=self._run, args=(self._transport,), name="procguard-heart", daemon=True
                )
                self._thread.start()
        return self

    def close(self) -> None:
        """Stop sending heartbeats. Returns within two seconds, even if a command is running. Idempotent."""
        atexit.unregister(self.close)
        with suppress(ValueError):
            _hearts.remove(self)
        if self._transport is None or self._pid != os.getpid():
            return
        self._stopping = True
        self._wakeup.wake()
        if self._thread is not None:
            self._thread.join(JOIN_TIMEOUT_S)
        if self._command_thread is not None:
            self._command_thread.close(0.0, cancel=True)
        with self._lock:
            transport, self._transport = self._transport, None
            if transport is None:
                return
            if self._welcome is None and not transport.receive(1):
                transport.reconnect()  # discard unsent messages so that close() does not block
            transport.close()
            self._wakeup.close()

    def __enter__(self) -> Heart:
        return self.start()

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _exchange(self, transport: MemberTransport, now: float) -> list[Command]:
        """Read the guard's messages, send a heartbeat if one is due, and return the commands to run."""
        commands, self._deferred = self._deferred, []
        for frame in transport.receive(RECEIVE_MAX):
            try:
                reply = self._codec.decode(frame)
            except ProtocolError as error:
                _log.warning("A frame from the guard at %s was dropped: %s", self._address, error)
                continue
            if isinstance(reply, HelloWanted) and not self._guard_has_replied:
                # A compatible guard accepts or rejects this worker's ``Hello`` in its first reply. If the
                # first reply requests a ``Hello``, the guard could not read the one that was sent.
                _log.warning("Heartbeats to %s are ignored: %s", self._address, version_mismatch("the guard"))
            self._guard_has_replied = True
            if isinstance(reply, Command):
                commands.append(reply)
            elif isinstance(reply, Welcome):
                if self._welcome is None:
                    self._due_at = now + reply.settings.heartbeat_interval_s
                self._welcome = reply
                self._rejection = ""
            elif isinstance(reply, HelloWanted):  # the guard has restarted
                self._welcome = None
                self._due_at = now
            elif isinstance(reply, Rejected) and reply.text != self._rejection:
                self._rejection = reply.text
                _log.warning("The guard at %s rejected this worker: %s", self._address, reply.text)
        if now >= self._due_at:
            self._count += 1
            welcome = self._welcome
            self._due_at = now + (welcome.settings.heartbeat_interval_s if welcome else HELLO_INTERVAL_S)
            message: Hello | Heartbeat = self._hello
            if welcome:
                message = Heartbeat(
                    self._hello.token,
                    welcome.incarnation,
                    threaded=self._thread is not None,
                    stopped=False,
                    phase=Phase.COMPUTE,
                    progress=self._count,
                    step=0,
                )
            transport.send(self._codec.encode(message))  # the Hello handshake also counts as a heartbeat
            if self._count == HELLOS_BEFORE_PROBE and not self._guard_has_replied:
                transport.send(GUARD_PROBE)  # every guard answers this version probe
        return commands

    def _run_command(self, command: Command) -> Answer:
        token = self._hello.token
        number = command.number
        try:
            if self._on_command is None:
                raise UsageError("this worker has no command handler; use Heart(on_command=...)")
            result = json.dumps(self._on_command(command.name, json.loads(command.arguments))).encode()
            if len(result) > DATA_BYTES_MAX:
                raise UsageError(
                    f"the result is {len(result)} bytes long (limit: {DATA_BYTES_MAX}); return a smaller "
                    "value"
                )
        except Exception as error:  # noqa: BLE001 - handler errors are returned to the guard
            _log.warning("Command %s failed: %s: %s", command.name, type(error).__name__, error)
            text = f"{type(error).__name__}: {error}"[:ERROR_CHARACTERS_MAX]
            return Answer(token, number, False, b"", text.encode(errors="replace").decode())
        return Answer(token, number, True, result, "")

    def _run(self, transport: MemberTransport) -> None:
        while not self._stopping:
            for command in self._exchange(transport, self._clock()):
                self._queue_command(command)
            while not self._answers.empty():
                transport.send(self._codec.encode(self._answers.get()))
            wait_s = max(0.0, self._due_at - self._clock())
            if transport.wait(wait_s, (self._wakeup.fileno(),)):
                self._wakeup.clear()

    def _queue_command(self, command: Command) -> None:
        def run() -> None:
            self._queue_slots.release()
            self._answers.put(self._run_command(command))
            self._wakeup.wake()

        self._command_thread = self._command_thread or JobThread("procguard-commands")
        if self._queue_slots.acquire(blocking=False):
            self._command_thread.call(run)
        else:
            text = f"this worker is busy: {COMMANDS_WAITING_MAX} commands are already queued"
            self._answers.put(Answer(self._hello.token, command.number, False, b"", text))


def _find_guard(
    guard: str | None, worker_id: str | None, environ: Mapping[str, str]
) -> tuple[Address | None, str | None]:
    """Return the guard's address and this worker's ID, or ``(None, None)`` without a guard."""
    found = WorkerSettings.read(environ)
    address = parse_argument("guard", parse_address, guard) if guard is not None else found.guard
    name = parse_argument("worker_id", parse_name, worker_id) if worker_id is not None else found.worker_id
    if (address is None) == (name is None):
        return address, name
    given = f"guard {address}" if address else f"worker_id {name!r}"
    missing = "PROCGUARD_WORKER_ID" if address else "PROCGUARD_GUARD"
    raise UsageError(f"{given} is set without {missing}; set both or neither (a guard sets both)")
