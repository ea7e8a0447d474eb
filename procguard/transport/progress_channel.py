"""The sending end of the channel from a process to its local supervisor."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping

import msgspec

from procguard.wire.progress_messages import PIPE_VARIABLE, PREFIX, VARIABLE, Report


class ProgressChannel:
    """Sends reports without blocking or raising. It holds no connection, so the supervisor may restart.

    Attributes:
        is_present: whether the environment names a supervisor to report to.
        has_agent: whether that supervisor is the ``procguard-run`` agent.
    """

    def __init__(self, environ: Mapping[str, str] = os.environ) -> None:
        self._path, self._pipe = environ.get(VARIABLE, ""), environ.get(PIPE_VARIABLE, "")
        self.is_present, self.has_agent = bool(self._path or self._pipe), bool(self._pipe)

    def send(self, report: Report) -> bool:
        """Send a report. Returns False if sending it to the supervisor failed."""
        line = msgspec.json.encode(report)
        try:
            if self._path:
                with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                    sender.setblocking(False)
                    sender.sendto(PREFIX.encode() + line, self._path)
            elif self._pipe and report.state:  # earlier releases of procguard-run provide only a pipe
                with open(os.open(self._pipe, os.O_RDWR | os.O_NONBLOCK), "wb", buffering=0) as pipe:
                    pipe.write(b'%s,"paused":%d}\n' % (line[:-1], report.paused))
        except OSError:
            return False
        return True
