"""Sends invalid traffic to a lighthouse on command: ``python -m stress.fuzz.attacker ADDRESS``.

It reads one JSON command per line on stdin and prints a JSON reply when the command is done. It needs only
access to the two ports and knows no member's token.
"""

from __future__ import annotations

import json
import select
import socket
import struct
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import cycle, islice
from random import Random
from typing import Any

import click
import zmq

from benchmarks.crowd import crowd_context
from procguard.transport.zmq.sockets import CLIENT, Context, Socket, open_socket
from procguard.wire.codec import WIRE, decode, encode
from procguard.wire.messages import EPOCH_MAX, Ack, Incarnation, Leave, notice_topic
from procguard.wire.protocol import KIND_OF, KINDS
from stress.fuzz import zmtp
from stress.fuzz.mutation import Mutator, frames_of

CONNECTIONS = 16
"""The number of connections that carry invalid frames. Half of them read the replies."""
FRAMES_EACH = 12
POOL_COUNT = 60_000
"""The number of pregenerated flood frames. Generating one takes ten times as long as sending it."""
BURST_S = 0.002
PARTS_ONE_IN = 200
"""One in this many frames is sent as a multipart message, which the protocol does not expect."""
ANSWER_TIMEOUT_S = 60.0
CONNECT_TIMEOUT_S = 5.0
STORM_AT_ONCE = 100
HELD_MAX = 400
RESET = struct.pack("ii", 1, 0)
"""SO_LINGER: closing sends a reset."""


class Attacker:
    """Implements the commands, which ``orders`` lists by name."""

    def __init__(self, address: str, notice_port: int, seed: int) -> None:
        host, _, port = address.rpartition(":")
        self._address = address
        self._ports = ((host, int(port)), (host, notice_port))
        self._rng = Random(seed)
        self._mutator = Mutator(frames_of(WIRE, KINDS.values(), self._rng, FRAMES_EACH))
        self._context: Context = crowd_context()
        self._dealers: list[Socket] = []
        self._held: list[socket.socket] = []
        self._subscribers: list[socket.socket] = []
        self._pool: list[bytes] = []
        self.orders: dict[str, Callable[..., dict[str, Any]]] = {
            "frames": self.frames,
            "prepare": self.prepare,
            "flood": self.flood,
            "strangers": self.strangers,
            "storm": self.storm,
            "subscribers": self.subscribers,
            "leave": self.leave,
        }

    def frames(self, count: int) -> dict[str, Any]:
        """Send ``count`` newly generated frames at full speed, and wait until they have been read."""
        dealers = self._connected()
        for dealer in islice(cycle(dealers), count):
            payload = self._mutator.hostile(self._rng)
            if self._rng.randrange(PARTS_ONE_IN):
                dealer.send(payload)
            else:
                dealer.send_multipart([payload, b"", payload[:100]])
            if self._rng.random() < 0.01:
                self._read(dealers)
        self._until_read(dealers)
        return {"sent": count}

    def prepare(self) -> dict[str, Any]:
        """Make the frames of a flood."""
        self._pool = [self._mutator.hostile(self._rng) for _ in range(POOL_COUNT)]
        return {"made": len(self._pool)}

    def flood(self, rate: int, seconds: float) -> dict[str, Any]:
        """Send frames at ``rate`` until a line arrives on stdin. Frames that would block are dropped."""
        while self._dealers:  # a connection that never reads eventually stalls, which would halve the rate
            self._dealers.pop().close(linger=0)
        dealers = self._connected()
        lines = cycle([dealer.send for dealer in dealers])
        pool = cycle(self._pool)
        sent = lost = 0
        started = time.monotonic()
        while (elapsed := time.monotonic() - started) < seconds and not select.select([sys.stdin], [], [], 0)[
            0
        ]:
            for send, payload in zip(islice(lines, int(elapsed * rate) - sent - lost), pool, strict=False):
                try:
                    send(payload, zmq.NOBLOCK)
                    sent += 1
                except zmq.Again:
                    lost += 1
            self._read(dealers)
            time.sleep(BURST_S)
        sys.stdin.readline()
        return {"sent": sent, "lost": lost, "seconds": elapsed}

    def strangers(self, count: int) -> dict[str, Any]:
        """Open connections that send invalid data during or after the handshake. Some then stay idle."""
        for _ in range(count):
            with suppress(OSError):  # the lighthouse may reject or close the connection
                self._one_invalid_connection()
        return {"connected": count}

    def leave(self) -> dict[str, Any]:
        """Close all connections that were left open."""
        gone = [*self._subscribers, *self._held]
        self._subscribers, self._held = [], []
        for each in gone:
            each.close()
        return {"closed": len(gone)}

    def _one_invalid_connection(self) -> None:
        rng = self._rng
        connection = socket.create_connection(rng.choice(self._ports), CONNECT_TIMEOUT_S)
        self._held.append(connection)
        if len(self._held) > HELD_MAX:
            self._held.pop(rng.randrange(HELD_MAX)).close()
        if rng.random() < 0.5:
            connection.sendall(zmtp.invalid_handshake(rng))
        else:
            zmtp.shake_hands(connection, rng.choice([b"DEALER", b"SUB"]))
            connection.sendall(zmtp.invalid_traffic(rng))
        if rng.random() < 0.2:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        if rng.random() < 0.5:
            self._held.remove(connection)
            connection.close()

    def storm(self, count: int) -> dict[str, Any]:
        """Open ``count`` connections in waves of a hundred, and close each wave immediately."""
        for _ in range(count // STORM_AT_ONCE):
            wave = []
            for port in islice(cycle(self._ports), STORM_AT_ONCE):
                with suppress(OSError):
                    wave.append(socket.create_connection(port, CONNECT_TIMEOUT_S))
            for one in wave:
                one.close()
        return {"connected": count}

    def subscribers(self, count: int, job_id: str) -> dict[str, Any]:
        """Open ``count`` subscribers to a job's notifications that never read."""
        for number in range(count):
            topic = notice_topic(job_id) if number % 2 else b""
            one = socket.create_connection(self._ports[1], CONNECT_TIMEOUT_S)
            one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            zmtp.shake_hands(one, b"SUB")
            one.sendall(zmtp.frame(b"\1" + topic))
            self._subscribers.append(one)
        return {"subscribed": len(self._subscribers)}

    def _connected(self) -> Sequence[Socket]:
        while len(self._dealers) < CONNECTIONS:
            dealer = open_socket(self._context, zmq.DEALER, CLIENT)
            dealer.connect(f"tcp://{self._address}")
            self._dealers.append(dealer)
        return self._dealers

    def _read(self, dealers: Sequence[Socket]) -> None:
        for dealer in dealers[::2]:
            with suppress(zmq.Again):
                while True:
                    dealer.recv(zmq.NOBLOCK)

    def _until_read(self, dealers: Sequence[Socket]) -> None:
        """Send a final request and wait for its ack, which proves that all earlier frames were read."""
        last = Leave(self._rng.randbytes(16), Incarnation(EPOCH_MAX, 1), 0)
        deadline = time.monotonic() + ANSWER_TIMEOUT_S
        for dealer in dealers[::2]:
            self._read([dealer])
            dealer.send(encode(last))
        for dealer in dealers[::2]:
            while decode(dealer.recv()) != Ack(KIND_OF[Leave], last.token):
                if not dealer.poll(int(ANSWER_TIMEOUT_S * 1000)) or time.monotonic() > deadline:
                    raise TimeoutError(f"frames were not read within {ANSWER_TIMEOUT_S} s")


@click.command()
@click.argument("address")
@click.argument("notice_port", type=int)
@click.option("--seed", default=1, show_default=True)
def main(address: str, notice_port: int, seed: int) -> None:
    """Attack the lighthouse at ADDRESS until stdin ends."""
    attacker = Attacker(address, notice_port, seed)
    for line in iter(sys.stdin.readline, ""):
        order = json.loads(line)
        print(json.dumps(attacker.orders[order.pop("do")](**order)), flush=True)


if __name__ == "__main__":
    main()
