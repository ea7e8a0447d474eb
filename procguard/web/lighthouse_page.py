"""The subprocess that serves the dashboard of a lighthouse (the quorum server) or of ``procguard-run``.

``lighthouse.page_process`` runs it as ``python -m procguard.web.lighthouse_page OPTIONS_JSON``. It exits on
SIGTERM, and is killed if its parent dies, so that a restarted parent can reuse the port.

For ``procguard-run``, ``report.live.dashboard`` passes an *account* instead of a lighthouse's address. That
is the file in which the launcher summarizes its job. ``listener`` is a socket that the parent has already
bound.
"""

from __future__ import annotations

import json
import os
import signal
import sys


def main(text: str) -> int:
    """Serve the dashboard indefinitely."""
    options = json.loads(text)
    signal.signal(signal.SIGTERM, lambda number, frame: os._exit(0))

    # Defer the slow imports until the SIGTERM handler is installed.
    import socket
    from pathlib import Path

    from procguard.admin.query import find
    from procguard.env import Address
    from procguard.errors import ProcGuardError
    from procguard.guard.config.schema import WebConfig
    from procguard.system.logs import log_output
    from procguard.web.server import WebServer

    with log_output(*options["log"]):
        config = WebConfig(enabled=True, host=options["host"], port=options["port"])
        directory = Path(options["folder"]) if options["folder"] else None
        try:
            target = None
            account = Path(options["account"]) if "account" in options else None
            if account is None:
                target = find(str(Address(*options["lighthouse"])))
                target = target._replace(origin="which serves this dashboard")
            listener = socket.socket(fileno=options["listener"])
            server = WebServer(
                config, None, lighthouse=target, directory=directory, listener=listener, account_file=account
            )
            server.start()
        except ProcGuardError as error:
            print(f"Cannot start the dashboard: {error}", file=sys.stderr)
            return 1
        while True:
            signal.pause()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
