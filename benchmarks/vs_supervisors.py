"""Compares the guard with other process supervisors.

It measures how quickly a killed worker is detected and replaced, the cost of 50 idle workers, and how many
copies of a worker run after the supervisor itself is killed and restarted.

All supervisors run concurrently, and their workers are killed in turn. An exit counts as detected when the
supervisor logs it, and a worker as replaced when its first line of code runs. Each round follows a random
pause, because some supervisors poll. circus polls every 5 s, so it takes part only in every fourth round.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random

import click
import psutil

from benchmarks.loops.descendants import kill_descendants_on_exit
from benchmarks.report import Case, Report, Target, new_report
from benchmarks.supervisors import KINDS, Kind, Programs, Supervisor, kinds

WORKER = """
import time; at = time.monotonic()
import os
pipe = os.open({path!r}, os.O_WRONLY)
os.write(pipe, b"%.9f %d\\n" % (at, os.getpid()))
os.close(pipe)
time.sleep(100_000)
"""
NEIGHBOR = """
import time
due = time.monotonic()
while True:
    print("x" * 79, flush=True)
    due += 0.01
    time.sleep(max(0, due - time.monotonic()))
"""
PROCGUARD = KINDS[0].name
TIMEOUT_S = 60.0
PAUSE_S = 1.1
"""supervisord treats an exit within one second of the start as a failure to start."""
LOOP_S = 1.0
"""supervisord restarts a worker when its main loop wakes up, at this interval."""
SLOW_POLLER_EVERY = 4


class Starts:
    """A FIFO to which each worker writes its start time and PID."""

    def __init__(self, directory: Path) -> None:
        self._fifo = directory / "starts"
        os.mkfifo(self._fifo)
        self._descriptor = os.open(self._fifo, os.O_RDWR)  # open both ends, so that reads never see EOF
        self._program = directory / "worker.py"
        self._program.write_text(WORKER.format(path=str(self._fifo)))
        self.command = [sys.executable, "-I", "-S", str(self._program)]

    def next(self, timeout_s: float = TIMEOUT_S) -> tuple[float, int]:
        """Return the monotonic start time and PID of the next worker. Raises ``TimeoutError``."""
        if not select.select([self._descriptor], [], [], timeout_s)[0]:
            raise TimeoutError(f"no worker has started within {timeout_s:g} s")
        at, pid = os.read(self._descriptor, 1 << 12).splitlines()[0].split()
        return float(at), int(pid)

    def close(self) -> None:
        os.close(self._descriptor)


class SupervisedWorker:
    """A supervisor whose worker ``w0`` is killed repeatedly. Waits raise ``TimeoutError``."""

    def __init__(self, kind: Kind, directory: Path, others: Programs) -> None:
        directory.mkdir()
        self.starts = Starts(directory)
        self.poll_interval_s = kind.poll_interval_s
        self.supervisor = Supervisor(kind, directory / "files", {"w0": self.starts.command, **others})
        self.pid = self._next()[1]
        self.noticed_ms: list[float] = []
        self.replaced_ms: list[float] = []

    def kill_worker(self) -> None:
        """Kill the worker, and wait for its replacement."""
        killed_at = time.monotonic()
        os.kill(self.pid, signal.SIGKILL)
        started_at, self.pid = self._next()
        self.replaced_ms.append(1000 * (started_at - killed_at))
        self.noticed_ms.append(1000 * (self.supervisor.await_exit_line(TIMEOUT_S) - killed_at))

    def _next(self) -> tuple[float, int]:
        try:
            return self.starts.next()
        except TimeoutError as error:
            log = "".join(self.supervisor.last_lines)
            raise TimeoutError(f"{self.supervisor.name}: {error}; its log:\n{log}") from None

    def copies(self, settle_s: float) -> int:
        """Kill and restart the supervisor, and return the number of copies of ``w0`` after ``settle_s``."""
        self.supervisor.kill()
        self.supervisor.start()
        pids = {self.pid}
        until = time.monotonic() + settle_s
        while (left_s := until - time.monotonic()) > 0:
            try:
                pids.add(self.starts.next(left_s)[1])
            except TimeoutError:
                break
        return sum(psutil.pid_exists(pid) for pid in pids)


@contextmanager
def supervised_workers(chosen: Sequence[Kind], *, neighbor: bool = False) -> Iterator[list[SupervisedWorker]]:
    """Run each supervisor with the worker ``w0``, and optionally a second worker that prints."""
    with tempfile.TemporaryDirectory() as name, kill_descendants_on_exit():
        program = Path(name, "neighbour.py")
        program.write_text(NEIGHBOR)
        others = {"neighbour": [sys.executable, "-I", "-S", str(program)]} if neighbor else {}
        workers = [SupervisedWorker(kind, Path(name, kind.name), others) for kind in chosen]
        try:
            yield workers
        finally:
            for one in workers:
                one.starts.close()


def kills(
    report: Report, chosen: Sequence[Kind], rounds: int, random: Random, *, neighbor: bool = False
) -> None:
    """Measure how quickly a killed worker is detected and replaced."""
    with supervised_workers(chosen, neighbor=neighbor) as workers:
        for number in range(rounds):
            interval_s = (
                LOOP_S if number % SLOW_POLLER_EVERY else max(kind.poll_interval_s for kind in chosen)
            )
            time.sleep(PAUSE_S + random.uniform(0, max(LOOP_S, interval_s)))
            # Random order, because the first kill meets an idle machine.
            for one in random.sample(workers, len(workers)):
                if one.poll_interval_s <= interval_s:
                    one.kill_worker()
    situation = ", neighbour prints 100 lines/s" if neighbor else ""
    for what in ("noticed", "replaced"):
        times = {one.supervisor.name: getattr(one, f"{what}_ms") for one in workers}
        for name, each_ms in times.items():
            report.cases.append(Case.of(f"{what}{situation}: {name}", 1, each_ms))


def copies(report: Report, chosen: Sequence[Kind], settle_s: float) -> None:
    """Count the copies of a worker after its supervisor is killed and restarted."""
    with supervised_workers(chosen) as workers:
        counts = [one.copies(settle_s) for one in workers]
    for kind, count in zip(chosen, counts, strict=True):
        name = f"copies after its own SIGKILL: {kind.name}"
        report.cases.append(Case.of(name, 1, [count], unit="copies"))
        if kind.name == PROCGUARD:
            report.targets.append(
                Target.at_most(
                    "the number of worker copies after the guard is killed and restarted", 1, count
                )
            )


def idle(report: Report, chosen: Sequence[Kind], count: int, settle_s: float, window_s: float) -> None:
    """Measure each supervisor's CPU and memory use with ``count`` idle workers."""
    programs = {f"w{number}": ["sleep", "100000"] for number in range(count)}
    with tempfile.TemporaryDirectory() as name, kill_descendants_on_exit():
        running = [Supervisor(kind, Path(name, kind.name), programs) for kind in chosen]
        time.sleep(2 * settle_s)
        before = [one.load() for one in running]
        time.sleep(window_s)
        after = [one.load() for one in running]
    for one, (cpu_before_s, _), (cpu_s, rss_mib) in zip(running, before, after, strict=True):
        used_s = (cpu_s - cpu_before_s) * 60 / window_s
        report.cases.append(Case.of(f"idle: {one.name}", count, [used_s], unit="CPU s/minute"))
        report.cases.append(Case.of(f"idle: {one.name}", count, [rss_mib], unit="MiB RSS"))


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--kills", "rounds", default=15, show_default=True, help="Kills per supervisor and case.")
@click.option("--idle", "count", default=50, show_default=True, help="Number of idle workers.")
@click.option("--window", "window_s", default=60.0, show_default=True, help="Seconds to measure idle cost.")
@click.option("--settle", "settle_s", default=5.0, show_default=True, help="Seconds allowed for startup.")
@click.option("--seed", default=1, show_default=True, help="Seed of the random pauses.")
def main(*, as_json: bool, rounds: int, count: int, window_s: float, settle_s: float, seed: int) -> None:
    """Compare ProcGuard's guard with supervisord and circus, if they are installed."""
    report, chosen, random = new_report("vs_supervisors"), kinds(), Random(seed)
    try:
        kills(report, chosen, rounds, random)
        kills(report, chosen, rounds, random, neighbor=True)
        copies(report, chosen, settle_s)
    except TimeoutError as error:
        raise click.ClickException(str(error)) from None
    idle(report, chosen, count, settle_s, window_s)
    report.show(as_json)


if __name__ == "__main__":
    main()
