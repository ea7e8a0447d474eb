"""Simulates many members in one process, to give a lighthouse the load of a large job.

Each member has its own connection and, optionally, a second one for failure notifications, like a real
listener. All share one ZeroMQ context, because 2,000 processes would mostly measure the OS scheduler.
"""

from __future__ import annotations

import json
import secrets
import sys
import threading
import time
from collections.abc import Callable, Sequence
from math import ceil
from pathlib import Path
from typing import Any

import click
import zmq

from procguard.system.open_files import raise_limit
from procguard.transport.zmq.key_files import read_member
from procguard.transport.zmq.keys import MemberKeys
from procguard.transport.zmq.lighthouse_transport import OPEN_FILES_MAX
from procguard.transport.zmq.sockets import CLIENT, Context, Socket, open_socket
from procguard.wire.codec import decode, encode
from procguard.wire.messages import (
    Heartbeat,
    Hello,
    Phase,
    Process,
    Resync,
    Welcome,
    listener_topic,
    notice_topic,
)
from procguard.wire.protocol import Message
from procguard.wire.snapshot_messages import SnapshotRequest

JOB_ID = "default"
INTERVAL_S = 0.1
"""The heartbeat interval of one member."""
STEPS_PER_HEARTBEAT = 10
"""Each member simulates 100 steps per second."""
ANSWER_TIMEOUT_S = 60.0
JOIN_BATCH_SIZE = 100
POLL_S_MAX = 0.01
WARM_UP_HEARTBEATS = 2 * 256
WARM_UP_SPEEDUP = 5
UNLIMITED_QUEUE = 0


class CrowdMember:
    """A simulated member with a request connection and, after ``listen``, a notification connection."""

    def __init__(
        self, context: Context, address: str, replica_id: str, keys: MemberKeys | None = None
    ) -> None:
        self._context = context
        self._keys = keys.client_options() if keys else None
        self._host = address.rpartition(":")[0]
        self.replica_id = replica_id
        self.dealer = self._connect(zmq.DEALER, address)
        self.sub: Socket | None = None
        self._uses_subscriber = False
        self.renew()

    def renew(self) -> None:
        """Take a new process identity, as the replacement of a failed member would."""
        self.token = secrets.token_bytes(16)
        self._topic = b""
        self.welcome: Welcome | None = None
        self.heartbeat = b""
        """The encoded heartbeat, or empty if this member sends none."""

    def hello(self) -> None:
        process = Process(host="crowd", boot_id="", pid=1, start_time=0)
        self.send(
            Hello(
                job_id=JOB_ID,
                replica_id=self.replica_id,
                token=self.token,
                process=process,
                group_rank=0,
                group_world_size=1,
                group_run="",
                claim=None,
                topic=self._topic,
                group_address="",
                epoch=0,
                min_replicas=0,
                progress_timeout_s=0.0,
            )
        )

    def listen(self) -> None:
        """Subscribe to notifications. The next Hello is answered once the subscription is active."""
        assert self.welcome is not None
        if self.sub is not None:
            self.sub.close(linger=0)
        self._topic = listener_topic(secrets.token_bytes(16))
        self.sub = self._connect(zmq.XSUB, f"{self._host}:{self.welcome.notice_port}")
        for topic in (notice_topic(JOB_ID), self._topic):
            self.sub.send(b"\1" + topic)

    def await_welcome(self) -> None:
        """Receive the Welcome that answers a Hello."""
        answer = self.answer()
        assert isinstance(answer, Welcome), answer
        self.welcome = answer
        self._step = 0
        self._take_steps()

    def _take_steps(self) -> None:
        """Advance the step in the heartbeat. In a standing quorum, only heartbeats report progress."""
        assert self.welcome is not None
        self._step += STEPS_PER_HEARTBEAT
        self.heartbeat = encode(
            Heartbeat(
                token=self.token,
                incarnation=self.welcome.incarnation,
                threaded=False,
                stopped=False,
                phase=Phase.COMPUTE,
                progress=self._step,
                step=self._step,
            )
        )

    def send(self, message: Message) -> None:
        self.dealer.send(encode(message))

    def send_heartbeat(self) -> None:
        """Send a heartbeat, alternating between the two connections as a listener does."""
        self._take_steps()
        self._uses_subscriber = not self._uses_subscriber and self.sub is not None
        (self.sub if self._uses_subscriber and self.sub else self.dealer).send(self.heartbeat)

    def answer(self) -> Message:
        """Return the lighthouse's next reply."""
        if not self.dealer.poll(int(ANSWER_TIMEOUT_S * 1000)):
            raise TimeoutError(f"{self.replica_id}: no answer for {ANSWER_TIMEOUT_S} s")
        return decode(self.dealer.recv())

    def drop_subscription(self) -> None:
        """Close the notification connection, which the lighthouse treats as the loss of the listener."""
        assert self.sub is not None
        self.sub.close(linger=0)
        self.sub = None

    def subscribe_to_beacons(self) -> Socket:
        """Return a separate connection on which to receive the lighthouse's beacons."""
        assert self.welcome is not None
        beacons = self._connect(zmq.XSUB, f"{self._host}:{self.welcome.notice_port}")
        beacons.send(b"\1" + notice_topic(JOB_ID))
        return beacons

    def _connect(self, kind: int, address: str) -> Socket:
        connection = open_socket(self._context, kind, CLIENT | {zmq.SNDHWM: UNLIMITED_QUEUE}, self._keys)
        connection.connect(f"tcp://{address}")
        return connection


def crowd_context() -> Context:
    """Return a ZeroMQ context that allows thousands of sockets."""
    raise_limit(OPEN_FILES_MAX)
    context: Context = zmq.Context()
    context.set(zmq.MAX_SOCKETS, context.get(zmq.SOCKET_LIMIT))
    return context


def join(members: Sequence[CrowdMember], listening: bool) -> None:
    """Register the members in batches. With ``listening``, also subscribe them to notifications."""
    for start in range(0, len(members), JOIN_BATCH_SIZE):
        batch = members[start : start + JOIN_BATCH_SIZE]
        for member in batch:
            member.hello()
        for member in batch:
            member.await_welcome()
        if listening:
            for member in batch:
                member.listen()
                member.hello()
            for member in batch:
                member.await_welcome()
        for member in members[: start + len(batch)]:
            member.dealer.send(member.heartbeat)


class HeartbeatSender:
    """Sends the heartbeats of all members, in phase with the lighthouse's beacons, as listeners do.

    Sending them one after another simulates the time that a beacon takes to reach all members of a real job.
    """

    def __init__(self, members: Sequence[CrowdMember], interval_s: float = INTERVAL_S) -> None:
        self._members = members
        self._interval_s = interval_s
        self._due_at = time.monotonic()
        self._beacons = members[0].subscribe_to_beacons() if members else None
        self.rounds = 0
        self.max_delay_s = 0.0
        """The longest delay of a heartbeat. If it exceeds the interval, the load was lower than intended."""

    def send_due(self) -> None:
        now = time.monotonic()
        if self._drain_beacons():
            self._due_at = now if self._due_at - now <= 0.9 * self._interval_s else self._due_at
        if now < self._due_at:
            return
        for member in self._members:
            if member.heartbeat:
                member.send_heartbeat()
        self.max_delay_s = max(self.max_delay_s, time.monotonic() - self._due_at)
        self._due_at += self._interval_s
        self.rounds += 1

    def run(self, until: Callable[[], bool]) -> None:
        while not until():
            self.send_due()
            wait_s = min(max(self._due_at - time.monotonic(), 0.0), POLL_S_MAX)
            if self._beacons is not None:
                self._beacons.poll(ceil(wait_s * 1000))
            else:
                time.sleep(wait_s)

    def _drain_beacons(self) -> bool:
        has_beacon = False
        while self._beacons is not None and self._beacons.poll(0):
            self._beacons.recv()
            has_beacon = True
        return has_beacon


def warm_up(members: Sequence[CrowdMember]) -> None:
    """Send heartbeats at five times the normal rate until the lighthouse's memory stops growing.

    libzmq stores each connection's messages in chunks of 256, and keeps one spare chunk.
    """
    beats = HeartbeatSender(members, INTERVAL_S / WARM_UP_SPEEDUP)
    beats.run(until=lambda: beats.rounds >= WARM_UP_HEARTBEATS)


def flood(members: Sequence[CrowdMember], beats: int) -> tuple[float, float]:
    """Send ``beats`` heartbeats per member at full speed. Return the start and end times.

    A connection preserves order, so the reply to a final request proves that all heartbeats were processed.
    """
    started_at = time.monotonic()
    lines = [(member.dealer.send, member.heartbeat) for member in members]
    for _ in range(beats):
        for send, heartbeat in lines:
            send(heartbeat)
    for member in members:
        member.send(Resync(token=member.token, epoch=0, seq=0))
    for member in members:
        member.answer()
    return started_at, time.monotonic()


def open_connections(
    context: Context, address: str, count: int, keys: MemberKeys | None
) -> tuple[float, float]:
    """Open ``count`` connections concurrently and await a reply on each. Return the start and end times."""
    started_at = time.monotonic()
    clients = [CrowdMember(context, address, "client", keys) for _ in range(count)]
    for client in clients:
        client.send(SnapshotRequest(JOB_ID))
    for client in clients:
        client.answer()
    ended_at = time.monotonic()
    for client in clients:
        client.dealer.close(linger=0)
    return started_at, ended_at


def emit(**facts: Any) -> None:
    print(json.dumps(facts), flush=True)


@click.command()
@click.argument("address")
@click.argument("names")
@click.argument("count", type=int)
@click.option("--listening", is_flag=True, help="Also subscribe each member to notifications.")
@click.option("--seasoned", is_flag=True, help="First let libzmq's queues reach their full size.")
@click.option("--flood", "beats", type=int, help="Per line on stdin, send this many heartbeats each.")
@click.option("--knocking", is_flag=True, help="Per line on stdin, only open COUNT connections.")
@click.option("--keys", "key_file", type=click.Path(path_type=Path), help="Key that all members use.")
def main(
    *,
    address: str,
    names: str,
    count: int,
    listening: bool,
    seasoned: bool,
    beats: int | None,
    knocking: bool,
    key_file: Path | None,
) -> None:
    """Simulate COUNT members with the ID prefix NAMES. By default, send heartbeats until stdin closes."""
    context = crowd_context()
    keys = read_member(key_file) if key_file else None
    if knocking:
        emit(ready=count)
        for _ in sys.stdin:
            started_at, ended_at = open_connections(context, address, count, keys)
            emit(started_at=started_at, ended_at=ended_at)
        return
    members = [CrowdMember(context, address, f"{names}{n:05d}", keys) for n in range(count)]
    join(members, listening)
    if seasoned:
        warm_up(members)
    emit(ready=count)
    if beats is not None:
        for _ in sys.stdin:
            started_at, ended_at = flood(members, beats)
            emit(started_at=started_at, ended_at=ended_at)
        return
    end = threading.Thread(target=sys.stdin.read, daemon=True)
    end.start()
    sender = HeartbeatSender(members)
    sender.run(until=lambda: not end.is_alive())
    emit(max_delay_ms=sender.max_delay_s * 1000)


if __name__ == "__main__":
    main()
