"""Hosts the workers' default ``TCPStore`` in a separate process, so that it outlives rank 0.

The ``procguard-run`` agent runs this file with rank 0's Python interpreter. Stdin is a socket to the agent,
which sends one line of JSON per request: either the options for a new store, or ``null`` to close all stores.
Each reply is an error message, or an empty string on success. The program exits when the agent does.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
from typing import Any

JOB_WIDE_SIGNALS = (
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGXCPU,
    signal.SIGPWR,
    signal.SIGALRM,
)
"""Signals that a scheduler sends to every process of a job. Copied from ``procguard.system.signals``."""


def open_store(request: dict[str, Any]) -> Any:
    sys.path[:] = request["path"]
    from torch.distributed import TCPStore

    options = {"is_master": True, "wait_for_workers": False, "use_libuv": request["use_libuv"]}
    return TCPStore("127.0.0.1", request["port"], **options)


def main() -> None:
    # The workers still need the store while they shut down.
    for number in JOB_WIDE_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    agent = socket.socket(fileno=0)
    stores: dict[int, Any] = {}
    for line in agent.makefile():
        request = json.loads(line)
        problem = ""
        try:
            if request is None:
                stores.clear()
            elif request["port"] not in stores:
                stores[request["port"]] = open_store(request)
        except Exception as error:  # noqa: BLE001 - on any error, rank 0 hosts the store instead
            problem = repr(error)
        agent.sendall(f"{json.dumps(problem)}\n".encode())
    os._exit(0)


if __name__ == "__main__":
    main()
