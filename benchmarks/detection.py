"""How soon the survivors know: from the call of ``kill`` to each survivor's ``on_failure``.

Every member is a real process with its real listener process, blocked in a collective (or spinning in
Python). A victim is ended, all survivors' times are taken, a replacement joins, and so on. The floors are
measured between the kills, so that whatever else the machine does strikes both: a bare robust mutex that
wakes its waiter, one bare ZeroMQ hop, and a bare PUB socket that tells as many processes, each through
another one. Beside them stands the end of a killed process's TCP connection, by which others notice it.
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
YOUNG_S = 2.0
CHILDREN = ("--children", "4")
HELLO_S = 0.1
"""A lighthouse that has not heard of a member so long after its death will not."""
SETTLE_S = 0.5
"""Between the quorum and the blow: the listeners have taken over, the members rest in their collective."""
HOPS_A_PAIR = 20
"""Of processes: a hop takes half as long again where the two share a core."""
RELAYS_A_KILL = 3

Hurt = Callable[[Fleet, str], float]


def crash(fleet: Fleet, victim: str) -> float:
    at = time.monotonic()
    os.kill(fleet.trainers[victim].pid, signal.SIGKILL)
    return at


def stop(fleet: Fleet, victim: str) -> float:
    at = time.monotonic()
    os.kill(fleet.trainers[victim].pid, signal.SIGSTOP)
    return at


def silence(fleet: Fleet, victim: str) -> float:
    """As of a lost host: trainer and listener both, the listener first, lest it tell of the trainer."""
    listeners = [child.pid for child in psutil.Process(fleet.trainers[victim].pid).children()]
    at = time.monotonic()
    for pid in [*listeners, fleet.trainers[victim].pid]:
        os.kill(pid, signal.SIGSTOP)
    return at


def leave(fleet: Fleet, victim: str) -> float:
    """The victim itself says when it called ``shutdown``."""
    fleet.trainers[victim].say("leave")
    return 0.0


class Floor:
    """What the kernel and ZeroMQ need by themselves to tell one survivor."""

    def __init__(self) -> None:
        self.wakes_ms: list[float] = []
        self.hops_ms: list[float] = []

    def sample(self) -> None:
        self.wakes_ms += floors.mutex_wakes_ms(1)
        self.hops_ms += floors.zmq_hops_ms(HOPS_A_PAIR)


def measure(
    fleet: Fleet,
    hurt: Hurt,
    count: int,
    before: Callable[[], object] = lambda: None,
    victim_memory_mib: int = 0,
) -> tuple[list[float], list[float]]:
    """Times of each survivor, and of the last survivor of each round, in milliseconds.

    Args:
        before: is called before each blow.
    """
    each: list[float] = []
    last: list[float] = []
    memory = ["--memory-mib", str(victim_memory_mib)] if victim_memory_mib else None
    for _ in range(count):
        victim = fleet.fill(memory)
        before()
        time.sleep(SETTLE_S)
        fleet.hurt.add(victim)
        at = hurt(fleet, victim)
        told = fleet.told(victim)
        at = at or fleet.left_at
        times = [(when - at) * 1000 for when in told.values()]
        each += times
        last.append(max(times))
        end(fleet, victim)
    return each, last


def measure_young(running: Lighthouse, fleet: Fleet, count: int, random: Random) -> list[float]:
    """Times of the slowest survivor, where a member dies at any moment of its first two seconds.

    Its forked children live on. The two seconds begin when it is about to make its Manager. One that the
    lighthouse has not heard of by its end is nobody's loss, and another is taken.
    """
    each: list[float] = []
    fleet.fill()
    while count:
        victim = fleet.begin(CHILDREN)
        time.sleep(random.uniform(0.0, YOUNG_S))
        fleet.hurt.add(victim)
        at = crash(fleet, victim)
        time.sleep(HELLO_S)
        if victim in running.members():
            each.append((max(fleet.told(victim).values()) - at) * 1000)
            count -= 1
        with suppress(ProcessLookupError):
            os.killpg(fleet.trainers[victim].pid, signal.SIGKILL)
        fleet.remove(victim)
    return each


def relay_into(times_ms: list[float], tell: Callable[[], float]) -> None:
    """Some messages, each after a rest, as a death comes."""
    for _ in range(RELAYS_A_KILL):
        time.sleep(SETTLE_S / RELAYS_A_KILL)
        times_ms.append(tell())


def end(fleet: Fleet, victim: str) -> None:
    """Whatever was done to it, let nothing of the victim remain."""
    process = psutil.Process(fleet.trainers[victim].pid)
    children = process.children() if process.is_running() else []
    for child in children:
        child.send_signal(signal.SIGCONT)
    fleet.remove(victim)


class Bench:
    """Runs cases and keeps what comes of them."""

    def __init__(self, report: Report) -> None:
        self.report = report
        self.false_notices = 0

    def run(
        self,
        name: str,
        size: int,
        hurt: Hurt,
        count: int,
        *flags: str,
        before: Callable[[], object] = lambda: None,
        victim_memory_mib: int = 0,
    ) -> tuple[list[float], list[float]]:
        with lighthouse() as address, ExitStack() as stack:
            fleet = Fleet(address, size, flags)
            stack.callback(fleet.close)
            each, last = measure(fleet, hurt, count, before, victim_memory_mib)
            self.false_notices += fleet.false_notices
        self.report.cases.append(Case.of(name, size, last, "slowest survivor of each fault"))
        return each, last

    def run_young(self, size: int, count: int, seed: int) -> list[float]:
        with lighthouse_process() as running, ExitStack() as stack:
            fleet = Fleet(running.address, size)
            stack.callback(fleet.close)
            each = measure_young(running, fleet, count, Random(seed))
            self.false_notices += fleet.false_notices
        self.report.cases.append(Case.of("crash, young, children live", size + 1, each, f"seed {seed}"))
        return each

    def expect(self, name: str, target: float, measured: float) -> None:
        self.report.targets.append(Target.at_most(name, target, measured))


@click.command()
@click.option("--json", "as_json", is_flag=True, help="One JSON object instead of tables.")
@click.option("--members", default=4, show_default=True, help="Members of the small cases.")
@click.option("--many", default=64, show_default=True, help="Members of the large case; 0: skip it.")
@click.option("--kills", default=30, show_default=True, help="In most cases; of a small job twice as many.")
@click.option("--seed", default=1, show_default=True, help="Of the moments at which the young die.")
@click.option("--young", is_flag=True, help="That case alone.")
def main(*, as_json: bool, members: int, many: int, kills: int, seed: int, young: bool) -> None:
    """Time from a member's death to each survivor's on_failure."""
    bench = Bench(new_report("detection"))
    report = bench.report
    early = bench.run_young(members - 1, kills, seed)
    bench.expect("crash in the first 2 s, children live, max ms", 400, max(early))
    if young:
        report.show(as_json)
        return
    rested_ms = floors.zmq_hops_ms(kills, rested=True)
    report.cases.append(Case.of("floor: one ZMQ hop, rested", 2, rested_ms))
    few = max(MEDIAN_SAMPLES, kills // 6)
    for mib, suffix in ((0, ""), (BIG_MIB, f", {BIG_MIB >> 10} GiB")):
        name = f"closed connection{suffix}"
        report.cases.append(Case.of(name, 2, floors.connection_ends_ms(mib, few)))

    floor = Floor()
    small, _ = bench.run("crash", members, crash, 2 * kills, before=floor.sample)
    report.cases.append(Case.of("floor: robust mutex wake", 2, floor.wakes_ms))
    report.cases.append(Case.of("floor: one ZMQ hop", 2, floor.hops_ms))
    big, _ = bench.run(
        "crash, 2 GiB", members, crash, max(MEDIAN_SAMPLES, kills // 3), victim_memory_mib=BIG_MIB
    )
    bench.run("crash-spinning", members, crash, max(MEDIAN_SAMPLES, kills // 3), "--spin")
    stopped, _ = bench.run("stop", members, stop, few)
    silent, _ = bench.run("silent", members, silence, few)
    left, _ = bench.run("leave", members, leave, max(MEDIAN_SAMPLES, kills // 2))
    bench.expect("crash max ms", 10, max(small))
    bench.expect("crash p50, 2 GiB over empty", 2, median(big) / median(small))
    bench.expect("stop, max ms", HEARTBEAT_TIMEOUT_MS + 300, max(stopped))
    bench.expect("silent, max ms", HEARTBEAT_TIMEOUT_MS + 100, max(silent))
    bench.expect("leave max ms", 10, max(left))
    if many:
        relays_ms: list[float] = []
        with floors.relays(many - 1) as tell:
            relay = partial(relay_into, relays_ms, tell)
            bench.run("crash", many, crash, kills, before=relay)
        report.cases.append(Case.of("floor: the last of all is told", many, relays_ms))
    bench.expect("notices for members that were alive", 0, bench.false_notices)
    report.show(as_json)


if __name__ == "__main__":
    main()
