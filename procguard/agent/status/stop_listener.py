"""Polls the checkpoint directory for a request to stop the job. See ``admin.stop_requests``."""

from __future__ import annotations

import logging
import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress

from procguard.admin.stop_requests import read_request
from procguard.containment.parts import STATUS
from procguard.errors import UsageError
from procguard.report.store import RETRY_S
from procguard.snapshots.storage.locations import locate, storage_at
from procguard.system.text import printable
from procguard.system.threads import start_thread

_log = logging.getLogger(__name__)

POLL_S = 2.0


@STATUS.methods
class StopListener:
    """Polls for the request's file on its own thread, so that a hung directory blocks nothing else.

    Args:
        directory: returns the checkpoint directory, or an empty string while there is none to poll.
        on_request: called at most once.

    Attributes:
        request: the operator and the reason, once a request has arrived.
    """

    request = ""

    def __init__(
        self, directory: Callable[[], str], file: str, on_request: Callable[[], None] = lambda: None
    ) -> None:
        self._directory = directory
        self._file = file
        self._on_request = on_request
        self._closed = threading.Event()
        start_thread("procguard-stop", self._listen)

    def close(self) -> None:
        self._closed.set()

    @STATUS.function(even_if_off=True)
    def _listen(self) -> None:
        while not self._closed.wait(POLL_S):
            if directory := self._directory():
                with (
                    STATUS,
                    suppress(OSError, ValueError, UsageError),
                ):  # the recorder warns about the storage
                    self._poll(directory)

    def _poll(self, directory: str) -> None:
        storage = storage_at(locate(directory), RETRY_S)
        if not (request := read_request(storage, self._file)):
            return
        # A second stop would kill the workers while they save.
        if not (self.request or self._closed.is_set()):
            self.request = request
            self._on_request()
        storage.delete(self._file)  # acknowledges the request


def terminate_launcher() -> bool:
    """Send this process SIGTERM, unless it has no handler. It is then exiting, and must still clean up."""
    if has_handler := callable(signal.getsignal(signal.SIGTERM)):
        os.kill(os.getpid(), signal.SIGTERM)
    return has_handler


def log_stop_request(request: str) -> None:
    _log.warning("Stopping the job at the request of %s", printable(request))
