"""Quorum latency after a membership change, from the last request until every member has the quorum.

Each member is a process with only a lighthouse client: no listener and no training. In each round, one member
rejoins with a new ID and connection, and sends its request half a round after the others. Members follow a
fixed schedule on the shared monotonic clock. They report their times only at the end, so that reporting does
not disturb the measurement.

The same processes alternate between three servers: ProcGuard's lighthouse, torchft's if it is installed, and
a baseline of plain sockets that exchange the same number of bytes in the same pattern.

Members send no heartbeats, so the lighthouses run with long heartbeat timeouts.
"""

from __future__ import annotations

import gc
import json
import secrets
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from datetime import timedelta
from typing import Any, NamedTuple, Protocol

import click
import zmq

from benchmarks import floors, torchft_coordination
from benchmarks.fleet import HelperProcesses, lighthouse
from benchmarks.report import Case, Target, median, new_report
from benchmarks.torchft_coordination import torchft_lighthouse
from benchmarks.torchft_server import compiled_part, stderr_silenced
from procguard.client.membership.lighthouse_client import LighthouseClient
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.wire.messages import Hello, Participant, Process, Rank

SIZES = (2, 8, 32, 64)
SMALL = 8
"""Jobs below this size are started several times, because the result depends on process placement."""
TIMEOUT_S = 60.0
WARM_UP = 10
"""Unmeasured initial rounds on each server."""
ROUND_S_MIN = 0.04
ROUND_S_PER_MEMBER = 0.003
"""Leaves time for all members to finish a round and become idle before the next, even on two cores."""
START_S = 1.0
"""The delay from sending the schedule to the first round."""
REJOINING_MEMBER = "m000"
ADDRESS, STORE = "127.0.0.1:40000", f"http://127.0.0.1:40001/checkpoint/{'x' * 43}"
BYTES_PER_MEMBER = 135
"""The size of one member's request. The reply contains the requests of all members."""
PROCGUARD, TORCHFT, BARE = "ProcGuard", "torchft", "floor: bare ROUTER and DEALER"


class Member(Protocol):
    """A client that requests quorums."""

    def rename(self, name: str) -> None:
        """Rejoin with a new replica ID."""
        ...

    def request_quorum(self, round_: int) -> None:
        """Request the next quorum and wait for it."""
        ...


class ProcGuardMember:
    """A member that uses the same lighthouse client as a trainer."""

    def __init__(self, address: str, name: str) -> None:
        self._address = address
        self._client: LighthouseClient | None = None
        self.rename(name)

    def rename(self, name: str) -> None:
        if self._client is not None:
            self._client.leave(0, TIMEOUT_S)
            self._client.close()
        host, _, port = self._address.rpartition(":")
        process = Process(host="quorum", boot_id="", pid=1, start_time=0)
        hello = Hello(job_id="default", replica_id=name, token=secrets.token_bytes(16), process=process)
        transport = ZmqMemberTransport(host, int(port))
        self._client = LighthouseClient(
            transport, hello, self._address, on_new_incarnation=lambda welcome: None
        )
        self._client.join(TIMEOUT_S)
        self._name = name

    def request_quorum(self, round_: int) -> None:
        assert self._client is not None
        participant = Participant(
            replica_id=self._name,
            incarnation=self._client.welcome.incarnation,
            round=round_,
            step=round_,
            committed_in=0,
            world_size=1,
            address="127.0.0.1",
            shrink_only=False,
            commit_failures=0,
            data=b"",
            ranks=(Rank(ADDRESS, STORE),),
        )
        self._client.quorum(participant, TIMEOUT_S)


class TorchftMember:
    """A member that uses torchft's client, which identifies itself in each request."""

    def __init__(self, address: str, name: str) -> None:
        with stderr_silenced():
            client = compiled_part().LighthouseClient
            self._client = client(f"http://{address}", timedelta(seconds=TIMEOUT_S))
        self._name = name

    def rename(self, name: str) -> None:
        self._name = name

    def request_quorum(self, round_: int) -> None:
        limit = timedelta(seconds=TIMEOUT_S)
        self._client.quorum(self._name, limit, ADDRESS, STORE, round_, 1)


class BareMember:
    """The baseline: exchanges about as many bytes as a quorum request and its reply."""

    def __init__(self, address: str, name: str) -> None:
        self._dealer: zmq.Socket[bytes] = zmq.Context().socket(zmq.DEALER)
        self._dealer.connect(f"tcp://{address}")

    def rename(self, name: str) -> None:
        """Do nothing, because this member has no ID."""

    def request_quorum(self, round_: int) -> None:
        self._dealer.send(bytes(BYTES_PER_MEMBER))
        self._dealer.recv()


KINDS: dict[str, type[Any]] = {PROCGUARD: ProcGuardMember, TORCHFT: TorchftMember, BARE: BareMember}


class Times(NamedTuple):
    """When one member requested and received one quorum, in monotonic time."""

    requested_at: float
    received_at: float


def run_member(name: str, addresses: dict[str, str]) -> None:
    """Run one member: connect, read the schedule from stdin, follow it, and print the times."""
    members: dict[str, Member] = {kind: KINDS[kind](address, name) for kind, address in addresses.items()}
    gc.freeze()
    print(json.dumps({"ready": name}), flush=True)
    schedule = json.loads(sys.stdin.readline())
    times: dict[str, list[Times]] = {kind: [] for kind in members}
    due = schedule["start"]
    for round_ in range(1, schedule["rounds"] + 1):
        for kind, member in members.items():
            time.sleep(max(0.0, due - time.monotonic()))
            if name == REJOINING_MEMBER:
                member.rename(f"{name}-{round_ % 2}")
                time.sleep(max(0.0, due + schedule["round_s"] / 2 - time.monotonic()))
            requested_at = time.monotonic()
            member.request_quorum(round_)
            times[kind].append(Times(requested_at, time.monotonic()))
            due += schedule["round_s"]
    print(json.dumps({"times": times}), flush=True)


def measure(size: int, count: int) -> dict[str, list[float]]:
    """Return each server's quorum latencies in milliseconds."""
    starts = max(1, min(SMALL // size, count))
    parts = [measure_once(size, count // starts) for _ in range(starts)]
    return {kind: [ms for part in parts for ms in part[kind]] for kind in parts[0]}


def measure_once(size: int, count: int) -> dict[str, list[float]]:
    """Start the servers and members once, and return each server's latencies for ``count`` rounds."""
    round_s = ROUND_S_MIN + ROUND_S_PER_MEMBER * size
    flags = ["--thread-heartbeat-timeout-ms", "86400000", "--min-replicas", str(size)]
    with ExitStack() as stack:
        addresses = {PROCGUARD: stack.enter_context(lighthouse(*flags))}
        if torchft_coordination.IS_INSTALLED:
            # With no join timeout, torchft does not wait for the ID that was replaced in the previous round.
            theirs = torchft_lighthouse(size, join_timeout_ms=0, heartbeat_timeout_ms=int(1000 * TIMEOUT_S))
            addresses[TORCHFT] = stack.enter_context(theirs).address
        bare = floors.bare_rounds(size, size * BYTES_PER_MEMBER)
        addresses[BARE] = stack.enter_context(bare)
        helpers = stack.enter_context(HelperProcesses())
        names = [f"m{n:03d}" for n in range(size)]
        members = [helpers.start("benchmarks.quorum", "--one", name, json.dumps(addresses)) for name in names]
        for member in members:
            member.receive()
        schedule = {"start": time.monotonic() + START_S, "round_s": round_s, "rounds": WARM_UP + count}
        for member in members:
            member.send(json.dumps(schedule))
        results = [member.receive()["times"] for member in members]
    return {
        kind: [
            latency_ms([Times(*each[kind][n]) for each in results]) for n in range(WARM_UP, WARM_UP + count)
        ]
        for kind in addresses
    }


def latency_ms(times: Sequence[Times]) -> float:
    return (max(t.received_at for t in times) - max(t.requested_at for t in times)) * 1000


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--rounds", "count", default=100, show_default=True, help="Rounds per server.")
@click.option("--members", multiple=True, type=int, help="Sizes.  [default: 2, 8, 32, 64]")
@click.option("--one", nargs=2, type=(str, str), hidden=True)
def main(
    *,
    as_json: bool,
    count: int,
    members: tuple[int, ...],
    one: tuple[str, str] | None,
) -> None:
    """Measure the time from the last request until all members have a quorum with a new member."""
    if one:
        run_member(one[0], json.loads(one[1]))
        return
    report = new_report("quorum")
    for size in members or SIZES:
        measured = measure(size, count)
        report.cases += [Case.of(kind, size, times) for kind, times in measured.items()]
        if TORCHFT in measured:
            ratio = median(measured[PROCGUARD]) / median(measured[TORCHFT])
            report.targets.append(
                Target.at_most(f"median quorum latency relative to torchft with {size} replicas", 1.0, ratio)
            )
    report.show(as_json)


if __name__ == "__main__":
    main()
