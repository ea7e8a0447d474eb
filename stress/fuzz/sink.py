"""A bare ROUTER socket that discards all input, as the baseline for flood measurements.

It shows what a flood costs in the sender, the kernel and ZeroMQ alone.
"""

from __future__ import annotations

import json
import sys
import threading
from contextlib import suppress

import zmq

from benchmarks.crowd import crowd_context
from procguard.transport.zmq.sockets import ROUTER, open_socket

WAIT_MS = 100


def main() -> None:
    """Print the port, and read frames until stdin closes."""
    context = crowd_context()
    router = open_socket(context, zmq.ROUTER, ROUTER)
    port = router.bind_to_random_port("tcp://127.0.0.1")
    print(json.dumps({"port": port}), flush=True)
    end = threading.Thread(target=sys.stdin.read, daemon=True)
    end.start()
    while end.is_alive():
        router.poll(WAIT_MS)
        with suppress(zmq.Again):
            while True:
                router.recv(zmq.NOBLOCK)


if __name__ == "__main__":
    main()
