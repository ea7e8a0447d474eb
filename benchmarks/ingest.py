"""The lighthouse's maximum heartbeat rate, and its CPU and memory use for a large job.

The lighthouse is a real process, and ``crowd`` generates the load over real connections. At saturation every
queue is full, so only processing time is measured. Under normal load, each member sends ten heartbeats per
second. The baseline is a loop that reads the same frames from a ROUTER and discards them. Normal load is also
measured on torchft's lighthouse, with the same number of torchft manager servers. All variants take turns.

``--keys`` repeats the saturation case with encryption, and measures the rate of new connections with and
without it.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import click
import psutil

from benchmarks import floors
from benchmarks.crowd import INTERVAL_S
from benchmarks.fleet import HelperProcesses, lighthouse_process
from benchmarks.report import Case, Report, Target, median, new_report
from benchmarks.torchft_coordination import IS_INSTALLED, heartbeat_stats, torchft_lighthouse
from procguard.system.kernel_calls import sched_getaffinity
from procguard.transport.zmq.key_files import make_directory

FLOOD_MEMBERS = 20
"""The number of connections in the saturation case."""
SMALL_JOB_DIVISOR = 10
"""The small job has this many times fewer members than the large one."""
TURNS = 2
"""How often the baseline and the lighthouse alternate in the saturation case."""
WARM_UP_S = 1.0
WINDOW_S = 2.0
RSS_RATIO_TO_BASELINE = 2.0
CPU_RATIO_TO_TORCHFT, RSS_RATIO_TO_TORCHFT = 0.5, 0.45
CPU_TICK_S = 0.01
"""The resolution of the kernel's CPU time. A sample is much longer."""
MEBIBYTE = 1 << 20


class SaturationResult(NamedTuple):
    """The results of the saturation case, one per round."""

    per_s: list[float]
    """Heartbeats per second of wall time, which background load lowers."""
    cpu_s_per_100k: list[float]


def cpu_s(process: psutil.Process) -> float:
    """Return the CPU time of all threads of a process."""
    times = process.cpu_times()
    return float(times.user + times.system)


def saturate(
    result: SaturationResult, address: str, process: psutil.Process, rounds: int, beats: int, *keys: str
) -> None:
    """Saturate the server at ``address`` with heartbeats ``rounds`` times, and append to ``result``."""
    each = max(1, beats // FLOOD_MEMBERS)
    with HelperProcesses() as helpers:
        crowd = helpers.start(
            "benchmarks.crowd", address, "f", str(FLOOD_MEMBERS), "--flood", str(each), *keys
        )
        crowd.receive()
        for _ in range(rounds):
            before = cpu_s(process)
            reply = crowd.request()
            used = max(cpu_s(process) - before, CPU_TICK_S)
            count = each * FLOOD_MEMBERS
            result.per_s.append(count / (reply["ended_at"] - reply["started_at"]))
            result.cpu_s_per_100k.append(used * 100_000 / count)


class ConnectionResult(NamedTuple):
    """The results of the connection case, one per round."""

    per_s: list[float]
    cpu_ms: list[float]
    """The lighthouse's CPU time per connection."""


def open_connections(
    address: str, process: psutil.Process, rounds: int, count: int, *keys: str
) -> ConnectionResult:
    """Open ``count`` concurrent connections to ``address`` in each round, and wait for a reply on each."""
    result = ConnectionResult([], [])
    with HelperProcesses() as helpers:
        crowd = helpers.start("benchmarks.crowd", address, "k", str(count), "--knocking", *keys)
        crowd.receive()
        for _ in range(rounds):
            before = cpu_s(process)
            reply = crowd.request()
            result.per_s.append(count / (reply["ended_at"] - reply["started_at"]))
            result.cpu_ms.append(max(cpu_s(process) - before, CPU_TICK_S) * 1000 / count)
    return result


class Windows(NamedTuple):
    """How the normal load is sampled."""

    samples: int
    length_s: float
    seasoned: bool
    """Whether to wait until libzmq's queues have reached their full size."""


class Load(NamedTuple):
    """The cost of ten heartbeats per second from each member."""

    cpu_percent: list[float]
    beats_per_s: list[float]
    """One value per CPU sample."""
    rss_mib: float
    note: str

    @property
    def cpu_us_per_heartbeat(self) -> list[float]:
        samples = zip(self.cpu_percent, self.beats_per_s, strict=True)
        return [percent * 10_000 / per_s for percent, per_s in samples]


def measure_load(
    address: str,
    process: psutil.Process,
    members: int,
    windows: Windows,
    check: Callable[[int], object] = lambda members: None,
) -> Load:
    """Measure ``process`` under normal load. ``check`` raises an error if the server lost a member."""
    warm_up_flags = ["--seasoned"] if windows.seasoned else []
    with HelperProcesses() as helpers:
        crowd = helpers.start("benchmarks.crowd", address, "m", str(members), *warm_up_flags)
        crowd.receive()
        time.sleep(WARM_UP_S)
        percent = list(cpu_percent(process, windows.samples, windows.length_s))
        rss = process.memory_info().rss / MEBIBYTE
        check(members)
        note = f"heartbeats sent up to {crowd.finish()['max_delay_ms']:.0f} ms late"
        return Load(percent, [members / INTERVAL_S] * len(percent), rss, note)


def measure_baseline_load(members: int, windows: Windows) -> Load:
    with floors.bare_drain() as (address, pid):
        return measure_load(address, psutil.Process(pid), members, windows)


def measure_procguard_load(members: int, windows: Windows) -> Load:
    with lighthouse_process() as running:
        return measure_load(running.address, running.process, members, windows, running.expect_alive)


def measure_torchft_load(members: int, windows: Windows) -> Load:
    """Measure torchft's lighthouse under normal load.

    torchft's members wait for each reply, so they send fewer heartbeats on a busy machine. The actual rate is
    read from its status page between samples.
    """
    with torchft_lighthouse() as running, HelperProcesses() as helpers:
        crowd = helpers.start("benchmarks.torchft_coordination", "beat", running.address, str(members))
        crowd.receive()
        time.sleep(WARM_UP_S)
        percent, per_s = [], []
        for sample in cpu_percent(running.process, windows.samples, windows.length_s):
            beats = heartbeat_stats(running.address)
            if beats.members != members:
                raise RuntimeError(f"torchft's lighthouse knows {beats.members} of {members} members")
            percent.append(sample)
            per_s.append(beats.per_s)
        rss = running.process.memory_info().rss / MEBIBYTE
        return Load(percent, per_s, rss, f"{median(per_s):.0f} beats/s")


FLOOR, PROCGUARD, TORCHFT = "floor: bare ROUTER", "10 Hz", "10 Hz, torchft"
LOAD_MEASUREMENTS = {
    FLOOR: measure_baseline_load,
    PROCGUARD: measure_procguard_load,
    TORCHFT: measure_torchft_load,
}


def cpu_percent(process: psutil.Process, windows: int, window_s: float) -> Iterator[float]:
    """Yield the CPU use in each window, in percent of one core. Less than one tick counts as one tick."""
    for _ in range(windows):
        before, since = cpu_s(process), time.monotonic()
        time.sleep(window_s)
        yield 100 * max(CPU_TICK_S, cpu_s(process) - before) / (time.monotonic() - since)


@contextmanager
def on_one_core(process: psutil.Process) -> Iterator[None]:
    """Pin all threads of ``process`` to one core, and this process and its children to the others."""
    ours = sched_getaffinity()
    mine, *others = sorted(ours)
    for thread in process.threads():
        os.sched_setaffinity(thread.id, {mine})
    os.sched_setaffinity(0, others or {mine})
    try:
        yield
    finally:
        os.sched_setaffinity(0, ours)


def report_rate(report: Report, name: str, saturation: SaturationResult, note: str = "") -> None:
    report.cases.append(Case.of(name, FLOOD_MEMBERS, saturation.per_s, note, "beats/s"))
    report.cases.append(Case.of(name, FLOOD_MEMBERS, saturation.cpu_s_per_100k, note, "CPU s/100k beats"))


def report_saturation(report: Report, rounds: int, beats: int) -> None:
    floor, ours = SaturationResult([], []), SaturationResult([], [])
    for _ in range(TURNS):
        with floors.bare_drain() as (address, pid), on_one_core(process := psutil.Process(pid)):
            saturate(floor, address, process, rounds, beats)
        with lighthouse_process() as lighthouse, on_one_core(lighthouse.process):
            saturate(ours, lighthouse.address, lighthouse.process, rounds, beats)
    report_rate(report, "floor: bare ROUTER drain", floor)
    report_rate(report, "saturation", ours, "one core for all its threads")


def report_keys(report: Report, rounds: int, beats: int, knocks: int) -> None:
    saturation = SaturationResult([], [])
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary) / "keys"
        make_directory(directory, ["all"], [])
        member = f"--keys={directory / 'members' / 'all.key'}"
        with lighthouse_process(f"--keys={directory}") as locked, on_one_core(locked.process):
            saturate(saturation, locked.address, locked.process, rounds, beats, member)
            with_keys = open_connections(locked.address, locked.process, rounds, knocks, member)
    report_rate(report, "saturation with CURVE", saturation, "one core for all its threads")
    with lighthouse_process() as plain, on_one_core(plain.process):
        without = open_connections(plain.address, plain.process, rounds, knocks)
    for name, connections in (("connections", without), ("connections with CURVE", with_keys)):
        report.cases.append(Case.of(name, knocks, connections.per_s, "all at once", "connections/s"))
        report.cases.append(Case.of(name, knocks, connections.cpu_ms, "of the lighthouse", "CPU ms each"))


def report_loads(report: Report, names: Sequence[str], members: int, turns: int, windows: Windows) -> None:
    """Measure each server under normal load. It restarts in each turn, because thread placement matters."""
    loads: dict[str, list[Load]] = {name: [] for name in names}
    for turn in range(turns):
        for name, each in loads.items():
            each.append(
                LOAD_MEASUREMENTS[name](members, windows._replace(seasoned=windows.seasoned and not turn))
            )
    cpu_per_heartbeat, rss_mib = {}, {}
    for name, each in loads.items():
        percent = [sample for load in each for sample in load.cpu_percent]
        us = [sample for load in each for sample in load.cpu_us_per_heartbeat]
        rss = [each[0].rss_mib]
        report.cases.append(Case.of(name, members, percent, each[-1].note, "% of a core"))
        report.cases.append(Case.of(name, members, us, unit="CPU us/beat"))
        report.cases.append(Case.of(name, members, rss, unit="MiB RSS"))
        cpu_per_heartbeat[name], rss_mib[name] = median(us), median(rss)

    def expect(what: str, bound: float, of: dict[str, float], other: str) -> None:
        name = f"{what} with {members} replicas"
        report.targets.append(Target.at_most(name, bound, of[PROCGUARD] / of[other]))

    expect("lighthouse memory relative to a plain ZeroMQ socket", RSS_RATIO_TO_BASELINE, rss_mib, FLOOR)
    if TORCHFT in loads:
        expect("CPU time per heartbeat relative to torchft", CPU_RATIO_TO_TORCHFT, cpu_per_heartbeat, TORCHFT)
        expect("lighthouse memory relative to torchft", RSS_RATIO_TO_TORCHFT, rss_mib, TORCHFT)


def report_torchft_imports(report: Report) -> None:
    """Report the idle memory of torchft's lighthouse with and without the package, which imports torch."""
    for name, as_shipped in (("server only", False), ("with import torch", True)):
        with torchft_lighthouse(as_shipped=as_shipped) as running:
            rss = running.process.memory_info().rss / MEBIBYTE
        report.cases.append(Case.of(f"idle, torchft, {name}", 0, [rss], unit="MiB RSS"))


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--rounds", default=3, show_default=True, help="Saturation rounds per turn.")
@click.option("--beats", default=400_000, show_default=True, help="Heartbeats per saturation round.")
@click.option("--turns", default=4, show_default=True, help="Starts of each server under normal load.")
@click.option("--windows", default=3, show_default=True, help="CPU samples per start.")
@click.option("--window", "window_s", default=WINDOW_S, show_default=True, help="Seconds per sample.")
@click.option("--seasoned/--fresh", default=True, help="Wait 10 s for memory to stop growing.")
@click.option("--members", default=1000, show_default=True, help="Members in the large job.")
@click.option("--alone", is_flag=True, help="Skip torchft.")
@click.option("--keys", is_flag=True, help="Measure saturation and connections with CURVE too.")
@click.option("--knocks", default=500, show_default=True, help="Concurrent connections, with --keys.")
def main(
    *,
    as_json: bool,
    rounds: int,
    beats: int,
    turns: int,
    windows: int,
    window_s: float,
    seasoned: bool,
    members: int,
    alone: bool,
    keys: bool,
    knocks: int,
) -> None:
    """Measure what heartbeats cost the lighthouse."""
    report = new_report("ingest")
    report_saturation(report, rounds, beats)
    if keys:
        report_keys(report, rounds, beats, knocks)
    sampled = Windows(windows, window_s, seasoned)
    names = (FLOOR, PROCGUARD) if alone or not IS_INSTALLED else (FLOOR, PROCGUARD, TORCHFT)
    report_loads(report, names, max(1, members // SMALL_JOB_DIVISOR), turns, sampled)
    report_loads(report, names, members, turns, sampled)
    if TORCHFT in names:
        report_torchft_imports(report)
    report.show(as_json)


if __name__ == "__main__":
    main()
