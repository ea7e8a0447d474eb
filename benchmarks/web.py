"""Latency and cost of the guard's HTTP server. The guard is a real process, started as users start it.

- Command latency: the time from posting a command until the worker of a real remote agent receives the
  signal. The baseline is a trivial request to the same server.
- Exit detection: how quickly the guard detects the exit of a local worker while HTTP clients poll it.
- Load: the guard's CPU and memory use with many remote agents. This process simulates them, each with one
  thread and three connections. Their workers are idle.
"""

from __future__ import annotations

import http.client
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import click
import psutil

from benchmarks.ingest import cpu_percent
from benchmarks.report import Case, Report, Target, new_report, quantile
from benchmarks.restart import Timestamps
from procguard.guard.remote.messages import (
    Heartbeat,
    HeartbeatAnswer,
    LogEnd,
    Registered,
    Registration,
    WorkerReport,
)
from procguard.guard.remote_agent.guard_link import GuardLink, parse_url
from procguard.process.exits import WorkerState
from procguard.process.health.events import HealthStatus

CONFIG = """
workers: [WORKERS]
recovery: {stop_all_on_failure: false, max_recovery_attempts: 1000}
web: {enabled: true, port: 0}
state: {state_file: state.json}
"""
IDLE_WORKER = (
    "{worker_id: local%d, command: [sleep, '1000'], "
    "max_restarts: 1000000, restart_delay: 0.05, restart_delay_max: 0.05}"
)
IDLE_COUNT = 20
CLIENTS_COUNT = 4
POLLING_CLIENT = """
import http.client, sys
connection = http.client.HTTPConnection(sys.argv[1])
while True:
    connection.request("GET", "/api/workers")
    connection.getresponse().read()
"""
WORKER = """
import os, signal, time
signals = [signal.SIGUSR1, signal.SIGTERM]
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
pipe = os.open(os.environ["SIGNALLED"], os.O_WRONLY)
number = None
while number != signal.SIGTERM:
    os.write(pipe, b"%.9f\\n" % time.monotonic())
    number = signal.sigwait(signals)
os.write(pipe, b"%.9f\\n" % time.monotonic())
"""
"""A worker that writes the time at which it starts, and at which each signal arrives."""
SETTLE_S = 0.02
WARM_UP_S = 3.0
WINDOWS = 5
DEADLINE_S = 30.0

SIGNAL_TARGET_MS = 20
CPU_TARGET_PERCENT = 20


class Guard(NamedTuple):
    """A guard that serves HTTP."""

    url: str
    process: psutil.Process


@contextmanager
def running_guard(directory: Path, workers: int = 0) -> Iterator[Guard]:
    """Run a guard with ``workers`` idle local workers."""
    config = directory / "manager.yaml"
    config.write_text(CONFIG.replace("WORKERS", ", ".join(IDLE_WORKER % n for n in range(workers))))
    command = [sys.executable, "-m", "procguard.main", "--config", str(config)]
    with subprocess.Popen(command, cwd=directory, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        try:
            found = next(filter(None, (re.search(r"Web: (\S+)", line) for line in process.stderr)))
            threading.Thread(target=process.stderr.read, daemon=True).start()
            yield Guard(found[1], psutil.Process(process.pid))
        finally:
            process.send_signal(signal.SIGTERM)


class HttpClient:
    """An HTTP client with a persistent connection, like a script or the dashboard."""

    def __init__(self, url: str) -> None:
        self._connection = http.client.HTTPConnection(urlsplit(url).netloc, timeout=DEADLINE_S)

    def request(self, method: str, path: str, **body: str) -> str:
        self._connection.request(method, path, json.dumps(body) if body else None)
        answer = self._connection.getresponse()
        text = answer.read().decode()
        assert answer.status == 200, text
        return text

    def close(self) -> None:
        self._connection.close()


@contextmanager
def remote_agent(url: str, directory: Path, lines: Timestamps) -> Iterator[None]:
    """Run a real remote agent, whose worker ``w0`` writes to the FIFO."""
    (directory / "worker.py").write_text(WORKER)
    worker = f"{sys.executable} -I -S {directory / 'worker.py'}"
    command = [sys.executable, "-m", "procguard.worker_launcher", "--manager-url", url, "--command", worker]
    more = ["--worker-id", "w0", "--env", f"SIGNALLED={lines.path}", "--no-zombie-detection"]
    with subprocess.Popen([*command, *more], cwd=directory, stderr=subprocess.DEVNULL) as process:
        try:
            lines.next()
            yield
        finally:
            process.send_signal(signal.SIGTERM)


def commands(report: Report, rounds: int) -> None:
    """Measure the time from a command to its signal, alternating with a trivial request."""
    floor: list[float] = []
    signals: list[float] = []
    stops: list[float] = []
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        url = stack.enter_context(running_guard(directory)).url
        lines = stack.enter_context(closing(Timestamps(directory)))
        stack.enter_context(remote_agent(url, directory, lines))
        client = stack.enter_context(closing(HttpClient(url)))

        def signal_latency_ms(**command: str) -> float:
            time.sleep(SETTLE_S)
            begun = time.monotonic()
            client.request("POST", "/api/workers/w0/command", **command)
            return (lines.next() - begun) * 1000

        for _ in range(rounds):
            time.sleep(SETTLE_S)
            begun = time.monotonic()
            client.request("GET", "/healthz")
            floor.append((time.monotonic() - begun) * 1000)
            signals.append(signal_latency_ms(command="kill", signal="USR1"))
            stops.append(signal_latency_ms(command="stop"))
            signal_latency_ms(command="start")
    report.cases.append(Case.of("floor: a request", 1, floor))
    for name, times in (("kill", signals), ("stop", stops)):
        report.cases.append(Case.of(f"{name} to signalled", 1, times))
        p50 = quantile(times, 0.5)
        report.targets.append(
            Target.at_most(
                f"the median time in ms for a {name} command to reach a remote worker",
                SIGNAL_TARGET_MS,
                p50,
            )
        )


class SimulatedAgent:
    """Sends the HTTP requests of a remote agent whose worker is idle."""

    def __init__(self, url: str, number: int) -> None:
        self._worker_id = f"w{number}"
        self._launcher_id = f"{number:032x}"
        self._waiting, self._reports, self._logs = (GuardLink(parse_url(url), None) for _ in range(3))
        self._worker = WorkerReport(
            state=WorkerState.RUNNING, health=HealthStatus.HEALTHY, pid=1000 + number, started_at=time.time()
        )

    def run(self, pause_s: float, is_over: threading.Event) -> None:
        """Register, wait ``pause_s``, and then send long-polling heartbeats until ``is_over`` is set."""
        registration = Registration(
            worker_id=self._worker_id,
            launcher_id=self._launcher_id,
            host="elsewhere",
            pid=999,
            command=("python", "train.py"),
            worker=self._worker,
        )
        body = registration.model_dump_json().encode()
        path = "/api/workers/register"
        registered = self._waiting.post(path, body, Registered, timeout_s=DEADLINE_S)
        self._send_heartbeat(self._reports, registered, 0.0)
        log = f"/api/workers/{self._worker_id}/logs/stdout?offset=0&launcher_id={self._launcher_id}"
        raw = "application/octet-stream"
        self._logs.post(log, b"begun\n", LogEnd, timeout_s=DEADLINE_S, content_type=raw)
        is_over.wait(pause_s)
        while not is_over.is_set():
            self._send_heartbeat(self._waiting, registered, registered.heartbeat_interval_s)
        for link in (self._waiting, self._reports, self._logs):
            link.close()

    def _send_heartbeat(self, link: GuardLink, registered: Registered, wait_s: float) -> None:
        heartbeat = Heartbeat(
            launcher_id=self._launcher_id, epoch=registered.epoch, worker=self._worker, wait_s=wait_s
        )
        body = heartbeat.model_dump_json(exclude_defaults=True).encode()
        path = f"/api/workers/{self._worker_id}/heartbeat"
        link.post(path, body, HeartbeatAnswer, timeout_s=wait_s + DEADLINE_S)


@contextmanager
def simulated_agents(url: str, count: int) -> Iterator[None]:
    """Simulate ``count`` remote agents, with evenly staggered heartbeats."""
    is_over = threading.Event()
    threads = [
        threading.Thread(
            target=SimulatedAgent(url, number).run, args=(WARM_UP_S * number / count, is_over), daemon=True
        )
        for number in range(count)
    ]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        is_over.set()
        for thread in threads:
            thread.join()


@contextmanager
def open_dashboard(url: str) -> Iterator[None]:
    """Read the event stream, as an open dashboard does."""
    connection = http.client.HTTPConnection(urlsplit(url).netloc)
    connection.request("GET", "/api/events?status=1")
    answer = connection.getresponse()

    def read_stream() -> None:
        while answer.readline():
            pass

    thread = threading.Thread(target=read_stream)
    thread.start()
    try:
        yield
    finally:
        assert connection.sock is None or connection.sock.shutdown(2) is None
        thread.join()


def agent_load(report: Report, count: int, window_s: float) -> None:
    """Measure the guard's CPU and memory use with ``count`` remote agents."""
    with (
        tempfile.TemporaryDirectory() as directory,
        running_guard(Path(directory)) as (url, process),
        simulated_agents(url, count),
    ):
        time.sleep(2 * WARM_UP_S)
        idle = list(cpu_percent(process, WINDOWS, window_s))
        rss_mib = process.memory_info().rss / 2**20
        with open_dashboard(url):
            with_dashboard = list(cpu_percent(process, WINDOWS, window_s))
        with closing(HttpClient(url)) as client:
            known = json.loads(client.request("GET", "/api/remote-workers"))["workers"]
        assert sum(one["connected"] for one in known) == count, "some remote agents have disconnected"
    report.cases.append(Case.of("launchers", count, idle, unit="% of a core"))
    report.cases.append(Case.of("launchers, one open page", count, with_dashboard, unit="% of a core"))
    report.cases.append(Case.of("launchers", count, [rss_mib], unit="MiB RSS"))
    p50 = quantile(idle, 0.5)
    report.targets.append(
        Target.at_most(
            f"median CPU use in percent of a core with {count} remote agents", CPU_TARGET_PERCENT, p50
        )
    )


@contextmanager
def polling_clients(url: str, count: int) -> Iterator[None]:
    """Run ``count`` clients that continuously request the list of workers."""
    command = [sys.executable, "-c", POLLING_CLIENT, urlsplit(url).netloc]
    processes = [subprocess.Popen(command, stderr=subprocess.DEVNULL) for _ in range(count)]
    try:
        yield
    finally:
        for process in processes:
            process.kill()
            process.wait()


def detection_ms(client: HttpClient, name: str) -> float:
    """Kill a local worker, and return the milliseconds until the guard detected its exit."""

    def worker_field(key: str) -> Any:
        time.sleep(SETTLE_S)
        return json.loads(client.request("GET", f"/api/workers/{name}"))[key]

    while (pid := worker_field("pid")) is None:
        pass
    killed_at = time.time()
    os.kill(pid, signal.SIGKILL)
    while (end := worker_field("last_exit")) is None or end["at"] < killed_at:
        pass
    return float(end["at"] - killed_at) * 1000


def exit_detection(report: Report, rounds: int) -> None:
    """Measure exit detection with and without polling clients."""
    with (
        tempfile.TemporaryDirectory() as directory,
        running_guard(Path(directory), IDLE_COUNT) as (url, _),
        closing(HttpClient(url)) as client,
    ):
        for count in (0, CLIENTS_COUNT):
            with polling_clients(url, count):
                times = [detection_ms(client, f"local{n % IDLE_COUNT}") for n in range(rounds)]
            report.cases.append(Case.of(f"death noticed, {count} visitors", IDLE_COUNT, times))


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--commands", "rounds", default=100, show_default=True, help="Commands of each kind.")
@click.option(
    "--kills", default=100, show_default=True, help="Kills of local workers, with and without HTTP clients."
)
@click.option("--launchers", default=200, show_default=True, help="Simulated remote agents.")
@click.option("--window", default=10.0, show_default=True, help="Seconds per CPU sample (5 samples).")
def main(*, as_json: bool, rounds: int, kills: int, launchers: int, window: float) -> None:
    """Measure remote command latency, and the cost of remote agents and HTTP clients."""
    report = new_report("web")
    commands(report, rounds)
    exit_detection(report, kills)
    agent_load(report, launchers, window)
    report.show(as_json)


if __name__ == "__main__":
    main()
