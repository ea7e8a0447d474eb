"""The ``ProcessManager``'s time to detect and replace a killed worker, its idle cost, and its scalability.

A worker's first line of code writes the time to a FIFO. Each round also kills the same program under a plain
``Popen`` and pidfd. Subtracting this baseline removes the cost of fork, exec and interpreter startup.

As in the guard, a separate thread requests the restart, and not the exit callback.
"""

from __future__ import annotations

import json
import os
import queue
import select
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from signal import SIGKILL

import click
import psutil

from benchmarks.report import Case, Report, Target, median, new_report
from procguard.process.manager import ProcessManager, WorkerEnded, WorkerEvent
from procguard.system.kernel_calls import pidfd_open

FIRST_LINE = """
import time; at = time.monotonic()
import os
pipe = os.open(os.environ["FIRST_LINE"], os.O_WRONLY)
os.write(pipe, b"%.9f\\n" % at)
os.close(pipe)
"""
PAUSE = "time.sleep(1000)"
CHILD_HOLDS_STDOUT = """
if os.fork() == 0:
    os.setsid()
    time.sleep(1000)
"""
PRINTS = """
import time
due = time.monotonic()
while True:
    print("\\n".join(["x" * 79] * 100), flush=True)
    due += 0.01
    time.sleep(max(0, due - time.monotonic()))
"""
"""A worker that prints 10,000 lines per second, 100 at a time."""
NEIGHBOR = "neighbour"
SETTLE_S = 0.05
"""The delay before each kill, so that the interpreter has finished starting."""
IDLE_COMMAND = ["sleep", "1000"]
IDLE_SETTLE_S = 2.0

FIRST_LINE_TARGET_MS = 5
CPU_TARGET_S = 0.15
RSS_TARGET_MIB = 60
START_TARGET_S = 10
STOP_TARGET_S = 5


class Timestamps:
    """A FIFO to which workers write monotonic timestamps. ``next`` waits for one and returns it."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "first-lines"
        os.mkfifo(self.path)
        # Open both ends, so that reads never see EOF.
        self._file = open(os.open(self.path, os.O_RDWR), "rb", buffering=0)  # noqa: SIM115 - closed by close

    def next(self) -> float:
        return float(self._file.readline())

    def close(self) -> None:
        self._file.close()


class BareWorker:
    """The baseline: one process, supervised with only ``Popen`` and a pidfd."""

    def __init__(self, program: str, lines: Timestamps) -> None:
        self._command = [sys.executable, "-I", "-S", "-c", program]
        self._environment = {**os.environ, "FIRST_LINE": str(lines.path)}
        self._lines = lines
        self._start()
        lines.next()

    def round(self) -> tuple[float, float]:
        """Kill and restart the process. Return the ms until its exit was seen and its successor ran."""
        pidfd = pidfd_open(self._process.pid)
        poll = select.poll()
        poll.register(pidfd, select.POLLIN)
        killed_at = time.monotonic()
        os.kill(self._process.pid, SIGKILL)
        poll.poll()
        detected_at = time.monotonic()
        self._process.wait()
        self._start()
        first_line_at = self._lines.next()
        os.close(pidfd)
        return (detected_at - killed_at) * 1000, (first_line_at - killed_at) * 1000

    def close(self) -> None:
        self._process.kill()
        self._process.wait()

    def _start(self) -> None:
        self._process = subprocess.Popen(
            self._command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            env=self._environment,
            start_new_session=True,
        )


class ManagedWorker:
    """One process under a ``ProcessManager``, with a thread that restarts it."""

    def __init__(self, manager: ProcessManager, worker_id: str, program: str, lines: Timestamps) -> None:
        self._manager, self._worker_id, self._lines = manager, worker_id, lines
        self._detected: queue.SimpleQueue[float] = queue.SimpleQueue()
        self._exits: queue.SimpleQueue[bool] = queue.SimpleQueue()
        manager.register_worker_config(
            worker_id,
            {"command": [sys.executable, "-I", "-S", "-c", program], "env": {"FIRST_LINE": str(lines.path)}},
        )
        manager.subscribe(self._on_event)
        self._restarter = threading.Thread(target=self._restart)
        self._restarter.start()
        manager.start_worker(worker_id)
        lines.next()

    def round(self) -> tuple[float, float]:
        """Kill the process. Return the ms until its exit was seen and its successor ran."""
        pid = self._manager.get_worker_status(self._worker_id).pid
        assert pid is not None
        killed_at = time.monotonic()
        os.kill(pid, SIGKILL)
        first_line_at = self._lines.next()
        return (self._detected.get() - killed_at) * 1000, (first_line_at - killed_at) * 1000

    def close(self) -> None:
        self._exits.put(False)
        self._restarter.join()
        self._manager.stop_worker(self._worker_id, force=True)

    def _on_event(self, event: WorkerEvent) -> None:
        if isinstance(event, WorkerEnded) and event.worker_id == self._worker_id:
            self._detected.put(time.monotonic())
            self._exits.put(True)

    def _restart(self) -> None:
        while self._exits.get():
            self._manager.start_worker(self._worker_id)


@contextmanager
def manager_and_fifo(*, neighbor: bool) -> Iterator[tuple[ProcessManager, Timestamps]]:
    """Yield a ``ProcessManager`` and the FIFO, optionally with another worker that prints continuously."""
    with tempfile.TemporaryDirectory() as directory, ProcessManager(Path(directory, "state")) as manager:
        if neighbor:
            manager.register_worker_config(
                NEIGHBOR, {"command": [sys.executable, "-c", PRINTS], "stop_timeout": 1.0}
            )
            manager.start_worker(NEIGHBOR)
        lines = Timestamps(Path(directory))
        try:
            yield manager, lines
        finally:
            lines.close()


def kills(report: Report, name: str, rounds: int, *, neighbor: bool = False, child: bool = False) -> None:
    """Measure one scenario, alternating between the baseline and the ``ProcessManager``."""
    program = FIRST_LINE + (CHILD_HOLDS_STDOUT if child else "") + PAUSE
    floor: list[tuple[float, float]] = []
    ours: list[tuple[float, float]] = []
    with manager_and_fifo(neighbor=neighbor) as (manager, lines):
        bare = BareWorker(FIRST_LINE + PAUSE, lines)
        managed = ManagedWorker(manager, "w0", program, lines)
        for _ in range(rounds):
            time.sleep(SETTLE_S)
            floor.append(bare.round())
            time.sleep(SETTLE_S)
            ours.append(managed.round())
        bare.close()
        managed.close()
    members = 2 if neighbor else 1
    for what, index, target in [("noticed", 0, None), ("first line", 1, FIRST_LINE_TARGET_MS)]:
        below, above = [pair[index] for pair in floor], [pair[index] for pair in ours]
        report.cases.append(Case.of(f"floor: {what}, {name}", members, below))
        report.cases.append(Case.of(f"{what}, {name}", members, above))
        if target:
            more = median(above) - median(below)
            report.targets.append(
                Target.at_most(
                    f"median restart time in ms beyond that of a plain Popen ({name})", target, more
                )
            )


def idle(count: int, window_s: float) -> dict[str, float]:
    """Return this process's CPU seconds per minute and memory while it supervises idle workers."""
    with ProcessManager() as manager:
        start_many(manager, count)
        time.sleep(IDLE_SETTLE_S)
        begin_s, begin = time.process_time(), time.monotonic()
        time.sleep(window_s)
        used_s = (time.process_time() - begin_s) * 60 / (time.monotonic() - begin)
        return {"cpu_s": used_s, "rss_mib": psutil.Process().memory_info().rss / 2**20}


def crowd(count: int) -> dict[str, float]:
    """Return the seconds needed to start and to stop ``count`` workers."""
    with ProcessManager() as manager:
        begin = time.monotonic()
        start_many(manager, count)
        started = time.monotonic()
        stopped = manager.stop_all_workers()
        assert all(stopped.values()), stopped
        return {"start_s": started - begin, "stop_s": time.monotonic() - started}


def start_many(manager: ProcessManager, count: int) -> None:
    for number in range(count):
        manager.register_worker_config(f"w{number}", {"command": IDLE_COMMAND})
        manager.start_worker(f"w{number}")


def run_isolated(*flags: str) -> Mapping[str, float]:
    """Run one measurement in a fresh process, selected by hidden flags, and return its result."""
    command = [sys.executable, "-m", "benchmarks.restart", *flags]
    ran = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True)
    answer: dict[str, float] = json.loads(ran.stdout)
    return answer


def report_idle(report: Report, workers: int, window_s: float) -> None:
    measured = run_isolated("--idle-apart", str(workers), str(window_s))
    report.cases.append(Case.of("idle", workers, [measured["cpu_s"]], unit="CPU s/minute"))
    report.cases.append(Case.of("idle", workers, [measured["rss_mib"]], unit="MiB RSS"))
    report.targets.append(
        Target.at_most(
            f"the process manager's CPU seconds per minute with {workers} idle workers",
            CPU_TARGET_S,
            measured["cpu_s"],
        )
    )
    report.targets.append(
        Target.at_most(f"memory in MiB with {workers} idle workers", RSS_TARGET_MIB, measured["rss_mib"])
    )


def report_start_stop(report: Report, workers: int, rounds: int) -> None:
    measured = [run_isolated("--crowd-apart", str(workers)) for _ in range(rounds)]
    for what, target in [("start", START_TARGET_S), ("stop", STOP_TARGET_S)]:
        times = [one[f"{what}_s"] for one in measured]
        report.cases.append(Case.of(f"{what} all", workers, times, unit="s"))
        report.targets.append(
            Target.at_most(f"the longest time in seconds to {what} {workers} workers", target, max(times))
        )


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--kills", "rounds", default=100, show_default=True, help="Kills per case.")
@click.option("--idle", "idle_count", default=50, show_default=True, help="Number of idle workers.")
@click.option("--window", default=60.0, show_default=True, help="Seconds to measure the idle cost.")
@click.option("--crowd", "crowd_count", default=500, show_default=True, help="Workers to start and stop.")
@click.option("--crowds", "crowd_rounds", default=3, show_default=True, help="Runs of the --crowd case.")
@click.option("--idle-apart", nargs=2, type=(int, float), hidden=True)
@click.option("--crowd-apart", type=int, hidden=True)
def main(
    *,
    as_json: bool,
    rounds: int,
    idle_count: int,
    window: float,
    crowd_count: int,
    crowd_rounds: int,
    idle_apart: tuple[int, float] | None,
    crowd_apart: int | None,
) -> None:
    """Measure exit detection, restart time, idle cost, and starting and stopping many workers."""
    if idle_apart:
        click.echo(json.dumps(idle(*idle_apart)))
        return
    if crowd_apart:
        click.echo(json.dumps(crowd(crowd_apart)))
        return
    report = new_report("restart")
    kills(report, "alone", rounds)
    kills(report, "neighbour prints 10,000 lines/s", rounds, neighbor=True)
    kills(report, "its child's child holds stdout", rounds, child=True)
    report_idle(report, idle_count, window)
    report_start_stop(report, crowd_count, crowd_rounds)
    report.show(as_json)


if __name__ == "__main__":
    main()
