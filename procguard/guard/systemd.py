"""Reports the status of a guard (the process supervisor) to systemd. See ``man 3 sd_notify``.

``NOTIFY_SOCKET`` and the ``WATCHDOG_*`` variables are removed from the environment so that workers do not
inherit them. Otherwise, systemd would reject a worker's notifications or, worse, attribute them to the guard.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import MutableMapping

PINGS_PER_WATCHDOG_TIMEOUT = 3
_VARIABLES = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")


class ServiceManager:
    """An ``sd_notify`` client. Its methods do nothing if the guard does not run under systemd.

    Attributes:
        watchdog_interval_s: how often to call ``ping_watchdog``, or None if the watchdog is disabled.
    """

    def __init__(self, environ: MutableMapping[str, str]) -> None:
        found = {name: environ.pop(name, "") for name in _VARIABLES}
        self._address = found["NOTIFY_SOCKET"]
        is_for_this_process = found["WATCHDOG_PID"] in ("", str(os.getpid()))
        usec = found["WATCHDOG_USEC"]
        watched = is_for_this_process and self._address and usec.isascii() and usec.isdecimal() and int(usec)
        self.watchdog_interval_s = int(usec) / 1e6 / PINGS_PER_WATCHDOG_TIMEOUT if watched else None

    def ready(self, status: str) -> None:
        self._notify(f"READY=1\nSTATUS={status}")

    def ping_watchdog(self) -> None:
        self._notify("WATCHDOG=1")

    def stopping(self, status: str) -> None:
        self._notify(f"STOPPING=1\nSTATUS={status}")

    def _notify(self, text: str) -> None:
        if not self._address.startswith(("/", "@")):
            return
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.setblocking(False)
            sender.sendto(text.encode(), address)
