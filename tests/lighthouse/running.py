"""Helpers that start and stop a real ``procguard-lighthouse`` process."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Mapping
from contextlib import closing

from procguard.transport.zmq.keys import MemberKeys
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.wire.codec import decode, encode
from procguard.wire.protocol import Message
from tests.harness.process import REPOSITORY, Subprocess
from tests.harness.waiting import DEADLINE_S

PATIENT = ("--heartbeat-timeout-ms=20000", "--thread-heartbeat-timeout-ms=20000")
"""Lighthouse flags for trainers that compete with other tests for the CPU."""


class Running(Subprocess):
    """A Python module, such as a server, outside of any job. As a context manager, it is killed on exit."""

    def __init__(self, *command: str, environ: Mapping[str, str] | None = None) -> None:
        super().__init__(
            [sys.executable, "-m", *command], cwd=REPOSITORY, env={**os.environ, **(environ or {})}
        )

    @property
    def output(self) -> str:
        return self.stdout.text + self.stderr.text

    def error_line(self, part: str) -> str:
        """Wait for the next stderr line that contains ``part`` and return it."""
        while part not in (line := self.stderr.readline(DEADLINE_S)):
            assert line, f"the process exited without logging {part!r}: {self.output}"
        return line.rstrip("\n")

    def stop(self, number: signal.Signals) -> int:
        """Send a signal, wait for the process to exit, and return its exit code."""
        self.send_signal(number)
        return self.wait(DEADLINE_S)

    def rest_of_errors(self) -> str:
        """Wait for the process to exit and return the unread part of stderr."""
        return self.communicate(DEADLINE_S)[1].removesuffix("\n")

    def __enter__(self):
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class Lighthouse(Running):
    """``procguard-lighthouse`` with JSON logs. ``flags`` must include ``--port`` (0 picks a free one)."""

    def __init__(self, *flags: str, environ: Mapping[str, str] | None = None) -> None:
        assert "--port" in "".join(flags), "pass --port, because the default port may be in use"
        super().__init__("procguard.lighthouse.cli", "--log-format=json", *flags, environ=environ)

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
