"""Helpers that start and stop a real ``procguard-lighthouse`` process."""

from __future__ import annotations

import json
import os
import random
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from queue import Queue
from typing import Any

from procguard.transport.zmq.endpoints import ZmqMemberTransport
from procguard.transport.zmq.keys import MemberKeys
from procguard.wire.codec import decode, encode
from procguard.wire.protocol import Message

REPOSITORY = Path(__file__).parent.parent.parent
DEADLINE_S = 60.0
"""A generous timeout for operations that take a fraction of a second on an idle machine."""


class Running:
    """A Python module in a subprocess whose output is read line by line in the background.

    Use it as a context manager, which kills the process on exit.
    """

    def __init__(self, *command: str, environ: Mapping[str, str] | None = None) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", *command],
            cwd=REPOSITORY,
            env={**os.environ, **(environ or {})},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.errors: Queue[str | None] = Queue()
        """The lines of stderr, followed by None at end of file."""
        self.output: Queue[str | None] = Queue()
        self.seen: list[str] = []
        streams = [(self._process.stderr, self.errors), (self._process.stdout, self.output)]
        self._readers = [threading.Thread(target=self._read, args=pair) for pair in streams]
        for reader in self._readers:
            reader.start()

    @staticmethod
    def _read(stream: Any, lines: Queue[str | None]) -> None:
        for line in stream:
            lines.put(line.rstrip("\n"))
        lines.put(None)

    def error_line(self, part: str) -> str:
        """Wait for the next stderr line that contains ``part`` and return it."""
        while True:
            line = self.errors.get(timeout=DEADLINE_S)
            assert line is not None, f"the process exited without logging {part!r}: {self.seen}"
            self.seen.append(line)
            if part in line:
                return line

    @property
    def pid(self) -> int:
        return self._process.pid

    def send(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    def kill(self, number: signal.Signals) -> int:
        """Send a signal, wait for the process to exit, and return its exit code."""
        self.send(number)
        return self.exit_code()

    def exit_code(self) -> int:
        return self._process.wait(DEADLINE_S)

    def rest_of_errors(self) -> str:
        """Wait for the process to exit and return the unread part of stderr."""
        self.exit_code()
        return "\n".join(iter(self.errors.get, None))

    def __enter__(self) -> Running:
        return self

    def __exit__(self, *exception: object) -> None:
        self._process.kill()
        self._process.wait(DEADLINE_S)
        for reader in self._readers:
            reader.join(DEADLINE_S)
        for stream in (self._process.stdout, self._process.stderr):
            assert stream is not None
            stream.close()


class Lighthouse(Running):
    """``procguard-lighthouse`` with JSON logs. ``flags`` must include ``--port`` (0 picks a free one)."""

    def __init__(self, *flags: str, environ: Mapping[str, str] | None = None) -> None:
        assert "--port" in "".join(flags), "pass --port, because the default port may be in use"
        super().__init__("procguard.lighthouse.cli", "--log-format=json", *flags, environ=environ)

    def __enter__(self) -> Lighthouse:
        return self

    def listening(self) -> Lighthouse:
        """Wait until the lighthouse logs its address, and record the address, ports and epoch."""
        line = json.loads(self.error_line("Lighthouse listening on"))
        self.address: str = line["address"]
        self.port: int = line["port"]
        self.notice_port: int = line["notice_port"]
        self.epoch: int = line["epoch"]
        return self

    keys: MemberKeys | None = None
    """The keys that ``answer`` uses if the lighthouse requires authentication."""

    def answer(self, message: Message) -> Message:
        """Send one message on a new connection and return the response."""
        with closing(ZmqMemberTransport("127.0.0.1", self.port, self.keys)) as transport:
            transport.send(encode(message))
            transport.wait(DEADLINE_S)
            (frame,) = transport.receive(1)
            return decode(frame)


@contextmanager
def closed_port() -> Iterator[int]:
    """Yield a port that refuses connections. It stays bound, so no other process can listen on it."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()[1]


def free_ports() -> int:
    """Return the first of two consecutive free ports.

    The ports are below the kernel's ephemeral range and in a range reserved for this pytest-xdist worker.
    """
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % 12
    first = 20_000 + 1000 * worker
    for port in random.sample(range(first, first + 1000, 2), 100):
        try:
            for each in (port, port + 1):
                with socket.create_server(("127.0.0.1", each)):
                    pass
        except OSError:
            continue
        return port
    raise AssertionError("no two consecutive ports are free")
