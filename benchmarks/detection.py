"""Failure detection latency, from the fault to each survivor's ``on_failure`` callback.

Every member is a real process with a listener, and is blocked in a collective or spins in Python. Each round
injects a fault into one member, records when the survivors are notified, and starts a replacement.

Baselines are measured between the faults, so background load affects them equally: the wake-up of a robust
mutex, one ZeroMQ hop, and a PUB socket that reaches the same number of processes through relays. For
comparison, the benchmark also measures how long a killed process's TCP connection takes to close.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from random import Random

import click
import psutil

from benchmarks import floors
from benchmarks.fleet import Fleet, Lighthouse, lighthouse, lighthouse_process
from benchmarks.report import MEDIAN_SAMPLES, Case, Report, Target, median, new_report

HEARTBEAT_TIMEOUT_MS = 1000.0
BIG_MIB = 2048
STARTUP_S = 2.0
CHILDREN = ("--children", "4")
REGISTRATION_S = 0.1
"""A member that the lighthouse does not list this long after its kill never registered."""
SETTLE_S = 0.5
"""The delay from the quorum to the fault, in which listeners start and members block in a collective."""
HOPS_PER_PAIR = 20
"""Samples per pair of processes. A hop takes about 50% longer if the pair shares a core."""
RELAYS_PER_KILL = 3

Fault = Callable[[Fleet, str], float]


def crash(fleet: Fleet, victim: str) -> float:
    at = time.monotonic()
    os.kill(fleet.trainers[victim].pid, signal.SIGKILL)
    return at


def stop(fleet: Fleet, victim: str) -> float:
    at = time.monotonic()
    os.kill(fleet.trainers[victim].pid, signal.SIGSTOP)
    return at


def freeze_host(fleet: Fleet, victim: str) -> float:
    """Simulate a lost host. Suspend the listener first, so that it cannot report the suspended trainer."""
    listeners = [child.pid for child in psutil.Process(fleet.trainers[victim].pid).children()]
    at = time.monotonic()
    for pid in [*listeners, fleet.trainers[victim].pid]:
        os.kill(pid, signal.SIGSTOP)
    return at


def leave(fleet: Fleet, victim: str) -> float:
    """Make the victim call ``shutdown``. Returns 0, because the victim reports the time of that call."""
    fleet.trainers[victim].send("leave")
    return 0.0


class Baseline:
    """Baseline samples of the time that the kernel and ZeroMQ need to notify one survivor."""

    def __init__(self) -> None:
        self.wakes_ms: list[float] = []
        self.hops_ms: list[float] = []

    def sample(self) -> None:
        self.wakes_ms += floors.mutex_wakes_ms(1)
        self.hops_ms += floors.zmq_hops_ms(HOPS_PER_PAIR)


def measure(
    fleet: Fleet,
    inject: Fault,
    count: int,
    before: Callable[[], object] = lambda: None,
    victim_memory_mib: int = 0,
) -> tuple[list[float], list[float]]:
    """Inject ``count`` faults. Return the latencies in ms of all survivors, and of the slowest per fault.

    Args:
        before: Called before each fault.
    """
    each: list[float] = []
    last: list[float] = []
    memory = ["--memory-mib", str(victim_memory_mib)] if victim_memory_mib else None
    for _ in range(count):
        victim = fleet.fill(memory)
        before()
        time.sleep(SETTLE_S)
        fleet.victims.add(victim)
        at = inject(fleet, victim)
        notified_at = fleet.await_notifications(victim)
        at = at or fleet.left_at
        times = [(when - at) * 1000 for when in notified_at.values()]
        each += times
        last.append(max(times))
        end(fleet, victim)
    return each, last


def measure_startup_crashes(running: Lighthouse, fleet: Fleet, count: int, random: Random) -> list[float]:
    """Kill members during their first two seconds, and return the slowest survivor's latency for each.

    The two seconds begin just before the member creates its Manager, and its forked children survive. A kill
    does not count if the member had not registered with the lighthouse yet.
    """
    each: list[float] = []
    fleet.fill()
    while count:
        victim = fleet.start_member(CHILDREN)
        time.sleep(random.uniform(0.0, STARTUP_S))
        fleet.victims.add(victim)
        at = crash(fleet, victim)
        time.sleep(REGISTRATION_S)
        if victim in running.members():
            each.append((max(fleet.await_notifications(victim).values()) - at) * 1000)
            count -= 1
        with suppress(ProcessLookupError):
            os.killpg(fleet.trainers[victim].pid, signal.SIGKILL)
        fleet.remove(victim)
    return each


def relay_into(times_ms: list[float], publish: Callable[[], float]) -> None:
    """Sample the relay baseline. Each message follows an idle period, as a failure notification does."""
    for _ in range(RELAYS_PER_KILL):
        time.sleep(SETTLE_S / RELAYS_PER_KILL)
        times_ms.append(publish())


def end(fleet: Fleet, victim: str) -> None:
    """Resume the victim's listener if it is suspended, and kill the victim."""
    process = psutil.Process(fleet.trainers[victim].pid)
    children = process.children() if process.is_running() else []
    for child in children:
        child.send_signal(signal.SIGCONT)
    fleet.remove(victim)


class Bench:
    """Runs cases, and collects their results in a report."""

    def __init__(self, report: Report) -> None:
        self.report = report
        self.false_notices = 0

    def run(
        self,
        name: str,
        size: int,
        inject: Fault,
        count: int,
        *flags: str,
        before: Callable[[], object] = lambda: None,
        victim_memory_mib: int = 0,
    ) -> tuple[list[float], list[float]]:
        with lighthouse() as address, ExitStack() as stack:
            fleet = Fleet(address, size, flags)
            stack.callback(fleet.close)
            each, last = measure(fleet, inject, count, before, victim_memory_mib)
            self.false_notices += fleet.false_notices
        self.report.cases.append(Case.of(name, size, last, "slowest survivor of each fault"))
        return each, last

    def run_startup_crashes(self, size: int, count: int, seed: int) -> list[float]:
        with lighthouse_process() as running, ExitStack() as stack:
            fleet = Fleet(running.address, size)
            stack.callback(fleet.close)
            each = measure_startup_crashes(running, fleet, count, Random(seed))
            self.false_notices += fleet.false_notices
        self.report.cases.append(Case.of("crash, young, children live", size + 1, each, f"seed {seed}"))
        return each

    def expect(self, name: str, target: float, measured: float) -> None:
        self.report.targets.append(Target.at_most(name, target, measured))


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--members", default=4, show_default=True, help="Members in the small cases.")
@click.option("--many", default=64, show_default=True, help="Members in the large case; 0 skips it.")
@click.option("--kills", default=30, show_default=True, help="Base number of faults per case.")
@click.option("--seed", default=1, show_default=True, help="Seed of the kill times during startup.")
@click.option("--young", is_flag=True, help="Measure only crashes during startup.")
def main(*, as_json: bool, members: int, many: int, kills: int, seed: int, young: bool) -> None:
    """Measure the time from a member's failure to each survivor's on_failure callback."""
    bench = Bench(new_report("detection"))
    report = bench.report
    early = bench.run_startup_crashes(members - 1, kills, seed)
    bench.expect("the longest time in ms to detect a crash during startup", 400, max(early))
    if young:
        report.show(as_json)
        return
    rested_ms = floors.zmq_hops_ms(kills, rested=True)
    report.cases.append(Case.of("floor: one ZMQ hop, rested", 2, rested_ms))
    few = max(MEDIAN_SAMPLES, kills // 6)
    for mib, suffix in ((0, ""), (BIG_MIB, f", {BIG_MIB >> 10} GiB")):
        name = f"closed connection{suffix}"
        report.cases.append(Case.of(name, 2, floors.connection_ends_ms(mib, few)))

    floor = Baseline()
    small, _ = bench.run("crash", members, crash, 2 * kills, before=floor.sample)
    report.cases.append(Case.of("floor: robust mutex wake", 2, floor.wakes_ms))
    report.cases.append(Case.of("floor: one ZMQ hop", 2, floor.hops_ms))
    big, _ = bench.run(
        "crash, 2 GiB", members, crash, max(MEDIAN_SAMPLES, kills // 3), victim_memory_mib=BIG_MIB
    )
    bench.run("crash-spinning", members, crash, max(MEDIAN_SAMPLES, kills // 3), "--spin")
    stopped, _ = bench.run("stop", members, stop, few)
    silent, _ = bench.run("silent", members, freeze_host, few)
    left, _ = bench.run("leave", members, leave, max(MEDIAN_SAMPLES, kills // 2))
    bench.expect("the longest time in ms to detect a crash", 10, max(small))
    bench.expect(
        "median detection time for a 2 GiB process relative to a small one", 2, median(big) / median(small)
    )
    bench.expect(
        "the longest time in ms to detect a frozen trainer", HEARTBEAT_TIMEOUT_MS + 300, max(stopped)
    )
    bench.expect("the longest time in ms to detect a lost host", HEARTBEAT_TIMEOUT_MS + 100, max(silent))
    bench.expect("the longest time in ms to detect a graceful shutdown", 10, max(left))
    if many:
        relays_ms: list[float] = []
        with floors.relays(many - 1) as publish:
            relay = partial(relay_into, relays_ms, publish)
            bench.run("crash", many, crash, kills, before=relay)
        report.cases.append(Case.of("floor: the last of all is told", many, relays_ms))
    bench.expect("the number of false failure notifications", 0, bench.false_notices)
    report.show(as_json)


if __name__ == "__main__":
    main()
