"""The lighthouse's resource use and failure notification latency as the number of members grows.

``crowd`` simulates the members, each with one connection for heartbeats at 10 Hz and one for notifications. A
separate process (``--sample``) holds a few more members, fails them one at a time, and records when the rest
of them are notified. Half of these join before the crowd and half after it, because ZeroMQ's delivery order
depends on the order of subscription.

A member fails in one of two ways: by an exit report ("obituary"), as its listener would send it, or by a lost
connection, which adds the disconnect grace period.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from collections.abc import Callable
from queue import SimpleQueue

import click
import zmq

from benchmarks.crowd import CrowdMember, HeartbeatSender, crowd_context, emit, join
from benchmarks.fleet import HelperProcesses, lighthouse_process
from benchmarks.ingest import MEBIBYTE, WARM_UP_S, WINDOW_S, cpu_percent
from benchmarks.report import Case, Report, Target, median, new_report
from procguard.wire.codec import decode
from procguard.wire.messages import Ack, Cause, CauseKind, NoticeBatch, Obituary, Process

FEW, MANY = 100, 1000
SIZES = (10, FEW, MANY, 2000)
"""The largest crowd saturates two cores by itself, so its times mostly reflect the load generator."""
SAMPLED = 10
"""The number of members whose notification times are recorded."""
FAILURE_INTERVAL_S = 0.11
"""The time between failures. It is not a multiple of the beacon interval, so all phases are sampled."""
POLL_MS = 1
DEADLINE_S = 30.0
FAILURE_KINDS = {"obituary": 1, "lost connection": 5}
"""The divisor of ``--deaths`` for each kind of failure. A lost connection is slow, so it gets fewer samples.
"""


class SampledMembers:
    """The members that are failed in turn and whose notification times are recorded."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._context = crowd_context()
        self._members: list[CrowdMember] = []
        self._heartbeats = HeartbeatSender(self._members)

    def grow(self, count: int) -> None:
        """Add ``count`` members."""
        already = len(self._members)
        more = [
            CrowdMember(self._context, self._address, f"s{n:05d}") for n in range(already, already + count)
        ]
        join(more, listening=True)
        self._members += more
        self._heartbeats = HeartbeatSender(self._members)

    def run_until(self, until: Callable[[], bool]) -> None:
        self._heartbeats.run(until)

    def latencies_ms(self, way: str, count: int) -> list[list[float]]:
        """Fail and replace ``count`` members in turn. Return the survivors' latencies for each failure."""
        times = []
        for n in range(count):
            self._pause(FAILURE_INTERVAL_S)
            victim = self._members[n % len(self._members)]
            victim.heartbeat = b""
            failed_at = time.monotonic()
            if way == "obituary":
                self._report_exit(victim)
            else:
                victim.drop_subscription()
            times.append([(at - failed_at) * 1000 for at in self._notification_times(victim)])
            self._replace(victim, acknowledged=way == "obituary")
        return times

    def _pause(self, pause_s: float) -> None:
        deadline = time.monotonic() + pause_s
        self.run_until(until=lambda: time.monotonic() >= deadline)

    def _report_exit(self, victim: CrowdMember) -> None:
        cause = Cause(kind=CauseKind.PROCESS_EXIT, signal=9)
        no_process = Process(host="", boot_id="", pid=0, start_time=0)
        victim.send(Obituary(job_id="default", token=victim.token, process=no_process, cause=cause))

    def _notification_times(self, victim: CrowdMember) -> list[float]:
        """Return the time at which each other member was notified of the victim's failure."""
        poller = zmq.Poller()
        waiting = {m.sub for m in self._members if m is not victim and m.sub is not None}
        for sub in waiting:
            poller.register(sub, zmq.POLLIN)
        notified_at: list[float] = []
        deadline = time.monotonic() + DEADLINE_S
        while waiting:
            for sub, _ in poller.poll(POLL_MS):
                frame = sub.recv()
                at = time.monotonic()
                if sub in waiting and reports_failure_of(frame, victim):
                    waiting.discard(sub)
                    notified_at.append(at)
            self._heartbeats.send_due()
            if time.monotonic() > deadline:
                raise TimeoutError(f"{len(waiting)} members were not notified about {victim.replica_id}")
        return notified_at

    def _replace(self, victim: CrowdMember, acknowledged: bool) -> None:
        if acknowledged:
            answer = victim.answer()
            assert isinstance(answer, Ack), answer
        victim.renew()
        join([victim], listening=True)


def reports_failure_of(frame: bytes, victim: CrowdMember) -> bool:
    """Return whether a published frame reports the victim's failure."""
    message = decode(frame.partition(b"\0")[2])
    assert victim.welcome is not None
    identity = (victim.replica_id, victim.welcome.incarnation)
    return isinstance(message, NoticeBatch) and any(
        (n.replica_id, n.incarnation) == identity for n in message.notices
    )


def sample(address: str) -> None:
    """Run the sampled members: execute the commands on stdin, and send heartbeats in between."""
    lines: SimpleQueue[str] = SimpleQueue()
    threading.Thread(target=read_into, args=(lines,), daemon=True).start()
    sampled = SampledMembers(address)
    while True:
        sampled.run_until(until=lambda: not lines.empty())
        request = json.loads(lines.get())
        if "grow" in request:
            sampled.grow(request["grow"])
            emit(grown=request["grow"])
        else:
            emit(times=sampled.latencies_ms(request["way"], request["count"]))


def read_into(lines: SimpleQueue[str]) -> None:
    for line in sys.stdin:
        lines.put(line)


def measure(report: Report, size: int, windows: tuple[int, float], deaths: int) -> dict[str, float]:
    """Measure one job size. Return the median notification latency in ms for each kind of failure.

    Args:
        windows: The number of CPU samples, and the seconds per sample.
    """
    sampled = min(SAMPLED, size)
    latency_ms = {}
    with lighthouse_process() as lighthouse, HelperProcesses() as helpers:
        sample = helpers.start("benchmarks.scale", "--sample", lighthouse.address)
        sample.request(grow=sampled // 2)
        if size > sampled:
            others = str(size - sampled)
            helpers.start("benchmarks.crowd", lighthouse.address, "m", others, "--listening").receive()
        sample.request(grow=sampled - sampled // 2)
        time.sleep(WARM_UP_S)
        percent = list(cpu_percent(lighthouse.process, *windows))
        report.cases.append(Case.of("10 Hz", size, percent, unit="% of a core"))
        for way, share in FAILURE_KINDS.items():
            times = sample.request(way=way, count=max(1, deaths // share))["times"]
            each = [ms for latencies in times for ms in latencies]
            latency_ms[way] = median(each)
            note = f"slowest of {sampled - 1} receivers: median {median([*map(max, times)]):.3g}"
            report.cases.append(Case.of(f"{way} to notice", size, each, note))
        rss = lighthouse.process.memory_info().rss / MEBIBYTE
        report.cases.append(Case.of("10 Hz", size, [rss], unit="MiB RSS"))
        lighthouse.expect_alive(size)
    return latency_ms


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--members", multiple=True, type=int, help=f"Sizes.  [default: {', '.join(map(str, SIZES))}]")
@click.option("--windows", default=5, show_default=True, help="CPU samples per size.")
@click.option("--window", "window_s", default=WINDOW_S, show_default=True, help="Seconds per sample.")
@click.option("--deaths", default=100, show_default=True, help="Exit reports; a fifth as many disconnects.")
@click.option("--sample", "address", hidden=True)
def main(
    *,
    as_json: bool,
    members: tuple[int, ...],
    windows: int,
    window_s: float,
    deaths: int,
    address: str | None,
) -> None:
    """Measure the lighthouse's resource use and notification latency with many members."""
    if address:
        sample(address)
        return
    report = new_report("scale")
    latency_ms = {size: measure(report, size, (windows, window_s), deaths) for size in members or SIZES}
    if FEW in latency_ms and MANY in latency_ms:
        for way in FAILURE_KINDS:
            event = "exit" if way == "obituary" else way
            name = f"{event} notification time with {MANY} replicas relative to {FEW}"
            report.targets.append(Target.at_most(name, 2, latency_ms[MANY][way] / latency_ms[FEW][way]))
    report.show(as_json)


if __name__ == "__main__":
    main()
