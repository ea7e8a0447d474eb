"""Sends a worker's progress reports to the process that supervises it on the same machine."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping

import msgspec

from procguard.wire.progress_messages import PIPE_VARIABLE, PREFIX, VARIABLE, Report


class ProgressChannel:
    """A connectionless sender that never blocks or raises, and survives a supervisor restart.

    Attributes:
        has_supervisor: whether a supervisor has set its address in this process's environment variables.
        has_agent: whether that supervisor is ``procguard-run``, the torchrun replacement.
    """

    def __init__(self, environ: Mapping[str, str] = os.environ) -> None:
        self._path = environ.get(VARIABLE, "")
        self._pipe = environ.get(PIPE_VARIABLE, "")
        self.has_supervisor = bool(self._path or self._pipe)
        self.has_agent = bool(self._pipe)  # a guard provides only the socket

    def send(self, report: Report) -> bool:
        """Send a report. Returns False on an I/O error."""
        line = msgspec.json.encode(report)
        try:
            if self._path:
                with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                    sender.setblocking(False)
                    sender.sendto(PREFIX.encode() + line, self._path)
            elif self._pipe and report.state:  # earlier releases of procguard-run provide only a pipe
                with open(os.open(self._pipe, os.O_RDWR | os.O_NONBLOCK), "wb", buffering=0) as pipe:
                    # Add ``paused`` to the JSON object, because the encoder omits it if it is 0.
                    pipe.write(b'%s,"paused":%d}\n' % (line[:-1], report.paused))
        except OSError:
            return False
        return True
