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

from benchmarks.loops.descendants import ended_at_last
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
NEIGHBOUR = """
import time
due = time.monotonic()
while True:
    print("x" * 79, flush=True)
    due += 0.01
    time.sleep(max(0, due - time.monotonic()))
"""
OURS = KINDS[0].name
PATIENCE_S = 60.0
PAUSE_S = 1.1
"""supervisord treats an exit within one second of the start as a failure to start."""
LOOP_S = 1.0
"""supervisord restarts a worker when its main loop wakes up, at this interval."""
ROUNDS_OF_SLOW = 4


class Starts:
    """A FIFO to which each worker writes its start time and PID."""

    def __init__(self, folder: Path) -> None:
        self._fifo = folder / "starts"
        os.mkfifo(self._fifo)
        self._descriptor = os.open(self._fifo, os.O_RDWR)  # open both ends, so that reads never see EOF
        self._program = folder / "worker.py"
        self._program.write_text(WORKER.format(path=str(self._fifo)))
        self.command = [sys.executable, "-I", "-S", str(self._program)]

    def next(self, timeout_s: float = PATIENCE_S) -> tuple[float, int]:
        """Return the monotonic start time and PID of the next worker. Raises ``TimeoutError``."""
        if not select.select([self._descriptor], [], [], timeout_s)[0]:
            raise TimeoutError(f"no worker has started within {timeout_s:g} s")
        at, pid = os.read(self._descriptor, 1 << 12).splitlines()[0].split()
        return float(at), int(pid)

    def close(self) -> None:
        os.close(self._descriptor)


class Watched:
    """A supervisor whose worker ``w0`` is killed repeatedly. Waits raise ``TimeoutError``."""

    def __init__(self, kind: Kind, folder: Path, others: Programs) -> None:
        folder.mkdir()
        self.starts = Starts(folder)
        self.looks_each_s = kind.looks_each_s
        self.supervisor = Supervisor(kind, folder / "files", {"w0": self.starts.command, **others})
        self.pid = self._next()[1]
        self.noticed_ms: list[float] = []
        self.replaced_ms: list[float] = []

    def strike(self) -> None:
        """Kill the worker, and wait for its replacement."""
        killed_at = time.monotonic()
        os.kill(self.pid, signal.SIGKILL)
        started_at, self.pid = self._next()
        self.replaced_ms.append(1000 * (started_at - killed_at))
        self.noticed_ms.append(1000 * (self.supervisor.told(PATIENCE_S) - killed_at))

    def _next(self) -> tuple[float, int]:
        try:
            return self.starts.next()
        except TimeoutError as error:
            said = "".join(self.supervisor.last_lines)
            raise TimeoutError(f"{self.supervisor.name}: {error}; its log:\n{said}") from None

    def copies(self, settle_s: float) -> int:
        """Kill and restart the supervisor, and return the number of copies of ``w0`` after ``settle_s``."""
        self.supervisor.kill()
        self.supervisor.begin()
        pids = {self.pid}
        until = time.monotonic() + settle_s
        while (left_s := until - time.monotonic()) > 0:
            try:
                pids.add(self.starts.next(left_s)[1])
            except TimeoutError:
                break
        return sum(psutil.pid_exists(pid) for pid in pids)


@contextmanager
def watched(chosen: Sequence[Kind], *, neighbour: bool = False) -> Iterator[list[Watched]]:
    """Run each supervisor with the worker ``w0``, and optionally a second worker that prints."""
    with tempfile.TemporaryDirectory() as name, ended_at_last():
        program = Path(name, "neighbour.py")
        program.write_text(NEIGHBOUR)
        others = {"neighbour": [sys.executable, "-I", "-S", str(program)]} if neighbour else {}
        struck = [Watched(kind, Path(name, kind.name), others) for kind in chosen]
        try:
            yield struck
        finally:
            for one in struck:
                one.starts.close()


def kills(
    report: Report, chosen: Sequence[Kind], rounds: int, random: Random, *, neighbour: bool = False
) -> None:
    """Measure how quickly a killed worker is detected and replaced."""
    with watched(chosen, neighbour=neighbour) as struck:
        for number in range(rounds):
            looked_s = LOOP_S if number % ROUNDS_OF_SLOW else max(kind.looks_each_s for kind in chosen)
            time.sleep(PAUSE_S + random.uniform(0, max(LOOP_S, looked_s)))
            # Random order, because the first kill meets an idle machine.
            for one in random.sample(struck, len(struck)):
                if one.looks_each_s <= looked_s:
                    one.strike()
    situation = ", neighbour prints 100 lines/s" if neighbour else ""
    for what in ("noticed", "replaced"):
        times = {one.supervisor.name: getattr(one, f"{what}_ms") for one in struck}
        for name, each_ms in times.items():
            report.cases.append(Case.of(f"{what}{situation}: {name}", 1, each_ms))


def copies(report: Report, chosen: Sequence[Kind], settle_s: float) -> None:
    """Count the copies of a worker after its supervisor is killed and restarted."""
    with watched(chosen) as struck:
        counts = [one.copies(settle_s) for one in struck]
    for kind, count in zip(chosen, counts, strict=True):
        name = f"copies after its own SIGKILL: {kind.name}"
        report.cases.append(Case.of(name, 1, [count], unit="copies"))
        if kind.name == OURS:
            report.targets.append(
                Target.at_most(
                    "the number of worker copies after the guard is killed and restarted", 1, count
                )
            )


def idle(report: Report, chosen: Sequence[Kind], count: int, settle_s: float, window_s: float) -> None:
    """Measure each supervisor's CPU and memory use with ``count`` idle workers."""
    programs = {f"w{number}": ["sleep", "100000"] for number in range(count)}
    with tempfile.TemporaryDirectory() as name, ended_at_last():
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
        kills(report, chosen, rounds, random, neighbour=True)
        copies(report, chosen, settle_s)
    except TimeoutError as error:
        raise click.ClickException(str(error)) from None
    idle(report, chosen, count, settle_s, window_s)
    report.show(as_json)


if __name__ == "__main__":
    main()
