"""``procguard-run``, except that ``forks`` starts its workers and its store. Usage: ``SOCKET OPTION...``."""

from __future__ import annotations

import json
import socket
import sys
import threading
from collections.abc import Mapping, Sequence
from typing import Any
from unittest.mock import patch

from procguard.agent.command_line.cli import main
from procguard.agent.workers import store_host
from procguard.agent.workers.processes import Workers
from procguard.process.spawn import MainProcess


def run(server: socket.socket, arguments: list[str]) -> None:
    lock = threading.Lock()
    start = Workers.start

    def fork(command: Sequence[str], environment: Mapping[str, str], streams: Sequence[int]) -> MainProcess:
        request = json.dumps({"command": command, "environment": environment})
        with lock:
            socket.send_fds(server, [request.encode()], streams)
            return MainProcess.reparented(int(server.recv(32)))

    def start_workers(workers: Workers, starts: Any, forker: Any = None) -> None:
        start(workers, starts, forker or fork)

    def start_store(host: store_host.StoreHost, python: str, environment: dict[str, str]) -> None:
        host._control, theirs = socket.socketpair()
        with theirs:
            process = fork([python, str(store_host.PROGRAM)], environment, [theirs.fileno(), 2, 2])
        host._process = store_host._ForkedStore(process)

    with (
        patch.object(Workers, "start", start_workers),
        patch.object(store_host.StoreHost, "_start", start_store),
    ):
        main(arguments)


if __name__ == "__main__":
    run(socket.socket(fileno=int(sys.argv[1])), sys.argv[2:])
