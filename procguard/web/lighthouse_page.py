"""``python -m procguard.web.lighthouse_page OPTIONS``: the dashboard process that a lighthouse starts.

``OPTIONS`` is JSON from ``lighthouse.page_process``. The process exits on SIGTERM, and as soon as the
lighthouse exits, even during startup, because the next lighthouse needs the port.
"""

from __future__ import annotations

import json
import os
import select
import signal
import sys
import threading
from typing import Any

from procguard.system.kernel_calls import pidfd_open


def main(text: str) -> int:
    """Serve the dashboard until the lighthouse exits."""
    options = json.loads(text)
    try:
        lighthouse = pidfd_open(options["parent"])
    except ProcessLookupError:
        return 0
    if os.getppid() != options["parent"]:  # it already exited, and its PID was reused
        return 0
    signal.signal(signal.SIGTERM, lambda number, frame: os._exit(0))
    threading.Thread(target=_exit_with, args=(lighthouse,), daemon=True).start()
    return _serve(options)


def _exit_with(process: int) -> None:
    select.select([process], [], [])
    os._exit(0)


def _serve(options: dict[str, Any]) -> int:
    """Serve indefinitely. The imports are slow, so they run after the lighthouse is being watched."""
    import socket
    from pathlib import Path

    from procguard.admin.query import find
    from procguard.config.guard import WebConfig
    from procguard.env import Address
    from procguard.errors import ProcGuardError
    from procguard.system.logs import written_log
    from procguard.web.server import WebServer

    with written_log(*options["log"]):
        config = WebConfig(enabled=True, host=options["host"], port=options["port"])
        directory = Path(options["folder"]) if options["folder"] else None
        try:
            target = find(str(Address(*options["lighthouse"])))._replace(origin="which serves this dashboard")
            listener = socket.socket(fileno=options["listener"])
            server = WebServer(config, None, lighthouse=target, directory=directory, listener=listener)
            server.start()
        except ProcGuardError as error:
            print(f"Cannot start the lighthouse dashboard: {error}", file=sys.stderr)
            return 1
        while True:
            signal.pause()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
