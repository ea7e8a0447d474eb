"""Inject seeded faults into the guard, a remote agent or the network between them.

    python -m tests.chaos.launcher_moments --moments 50    # 50 faults of each kind
    python -m tests.chaos.launcher_moments --kind network --seed 17

The guard (``--kind manager``) is the process supervisor. The remote agent (``--kind launcher``) runs a worker
on the guard's behalf.

Around each fault, the worker receives a command or crashes. Afterward it must be in the last requested state.
A file lock detects two live copies of the worker. The worker counts the signals that it receives. A signal
that the guard acknowledged must arrive exactly once, and an unacknowledged signal at most once. At the end,
the guard's copy of the worker's output must match the original byte for byte.
"""

from __future__ import annotations

import json
import os
import random
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple

import click

from tests.chaos.faulty_proxy import Fault, FaultyProxy
from tests.cli.guards import Guard
from tests.guard.processes import MARK
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY
from tests.harness.waiting import lines

WORKER = "far"
HEARTBEAT_TIMEOUT_S = 1.5
OUTAGE_S_MAX = 3.0
"""The longest outage. It exceeds the heartbeat timeout, so that some outages cause a timeout."""
BEFORE_S_MAX = 0.3
"""The maximum time between a command and the fault, in either order."""
FAULTS_PER_SEED = 5
ANSWER_S = 60.0

WORKER_SCRIPT = """
import fcntl, os, signal, sys, time
os.chdir(sys.argv[1])
def note(*words):
    with open("journal", "a") as journal:
        journal.write(" ".join(map(str, words)) + "\\n")
lock = os.open("alone", os.O_RDWR | os.O_CREAT)
try:
    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
except BlockingIOError:
    note("second", os.getpid())
ends = []
for number in range(signal.SIGRTMIN, signal.SIGRTMAX + 1):
    signal.signal(number, lambda number, frame: note("signal", number))
signal.signal(signal.SIGTERM, lambda number, frame: ends.append(number))
note("start", os.getpid())
number = 0
while not ends:
    os.write(1, b"%d out %d\\n" % (os.getpid(), number))
    os.write(2, b"%d err %d\\n" % (os.getpid(), number))
    number += 1
    time.sleep(0.002)
"""


class Kind(str, Enum):
    """The component that fails."""

    MANAGER = "manager"
    LAUNCHER = "launcher"
    NETWORK = "network"


class Action(str, Enum):
    """What happens to the worker around the time of the fault."""

    NOTHING = "nothing"
    START = "start"
    STOP = "stop"
    RESTART = "restart"
    SIGNAL = "signal"
    CRASH = "crash"


class FaultCase(NamedTuple):
    """A fault and the worker event that accompanies it."""

    action: Action
    before_s: float
    """The delay from the worker event to the fault. It is negative if the fault comes first."""
    outage_s: float
    fault: Fault
    """The fault to inject if the network is the failing component."""


def schedule_of(seed: int) -> list[FaultCase]:
    """Return the fault schedule for a seed."""
    rng = random.Random(seed)
    moments, runs = [], True
    for _ in range(FAULTS_PER_SEED):
        action = rng.choice(list(Action) if runs else [Action.NOTHING, Action.START])
        runs = _runs_after(action, runs)
        before_s = rng.uniform(-BEFORE_S_MAX, BEFORE_S_MAX)
        outage_s = rng.uniform(0, rng.choice((0.5, OUTAGE_S_MAX)))
        moments.append(FaultCase(action, before_s, outage_s, rng.choice(list(Fault))))
    return moments


def _runs_after(action: Action, runs: bool) -> bool:
    return {Action.START: True, Action.RESTART: True, Action.STOP: False}.get(action, runs)


class Deployment:
    """The guard, the remote agent and the proxy between them, with their files in one directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port = reserve_ports()
        self.guard = Guard(
            directory / "manager",
            [],
            web={"enabled": True, "port": self.port},
            monitoring={"interval": 0.1, "heartbeat_timeout": HEARTBEAT_TIMEOUT_S},
        )
        self.network = FaultyProxy(self.port)
        self.launcher: subprocess.Popen[bytes] | None = None
        self.runs = True
        """Whether the worker should be running."""
        self.signals = 0

    def start_launcher(self) -> None:
        program = [sys.executable, "-I", "-S", "-c", WORKER_SCRIPT, str(self.directory)]
        quick = ["--max-restarts", "1000", "--restart-delay", "0.05"]
        url = f"http://127.0.0.1:{self.network.port}"
        with (self.directory / "launcher.stderr").open("ab") as reported:
            self.launcher = subprocess.Popen(
                [
                    *(sys.executable, "-m", "procguard.worker_launcher", "--worker-id", WORKER),
                    *("--manager-url", url, "--command", shlex.join(program), *quick),
                ],
                cwd=self.directory,
                env={**os.environ, "PYTHONPATH": str(REPOSITORY), MARK: self.guard.mark},
                stdin=subprocess.DEVNULL,
                stdout=reported,
                stderr=reported,
            )

    def kill_launcher(self) -> None:
        assert self.launcher is not None
        self.launcher.kill()
        self.launcher.wait()

    def begin(self) -> None:
        self.guard.start()
        self.guard.until(lambda: self.ask("GET", "/api/workers"), "the guard answers")
        self.start_launcher()
        self.until_settled()

    # --- Faults and commands ---

    def run_case(self, kind: Kind, case: FaultCase) -> None:
        """Inject one fault and check the invariants afterward."""
        before, self.runs = self.pid(), _runs_after(case.action, self.runs)
        answers: list[Any] = []
        actor = threading.Thread(target=lambda: answers.append(self.do(case.action)))
        if case.before_s >= 0:
            actor.start()
            time.sleep(case.before_s)
            self.fail(kind, case)
        else:
            threading.Timer(-case.before_s, actor.start).start()
            self.fail(kind, case)
            while actor.ident is None:
                time.sleep(0.01)
        actor.join(ANSWER_S)
        assert answers, f"{case.action.value} was not answered\n{self.diagnostics()}"
        self.until_settled()
        if case.action in (Action.RESTART, Action.CRASH):
            self.until(lambda: self.pid() not in (None, before), "another process runs")
        if case.action is Action.SIGNAL:
            self.check_signal(was_sent=answers == [True])

    def fail(self, kind: Kind, case: FaultCase) -> None:
        if kind is Kind.MANAGER:
            self.guard.kill()
            time.sleep(case.outage_s)
            self.guard.start()
        elif kind is Kind.LAUNCHER:
            self.kill_launcher()
            time.sleep(case.outage_s)
            self.start_launcher()
        else:
            self.network.fault = case.fault
            time.sleep(case.outage_s)
            self.network.fault = None

    def do(self, action: Action) -> bool | None:
        """Perform the action, retrying commands other than signals. Return None if the result is unknown."""
        if action is Action.NOTHING:
            return True
        if action is Action.CRASH:
            if pid := self.pid():
                os.kill(pid, signal.SIGKILL)
            return True
        if action is Action.SIGNAL:
            self.signals += 1
            number = signal.SIGRTMIN + self.signals
            answer = self.ask("POST", f"/api/workers/{WORKER}/command", command="kill", signal=str(number))
            return None if answer is None else bool(answer["ok"])
        until = time.monotonic() + ANSWER_S
        while time.monotonic() < until:
            answer = self.ask("POST", f"/api/workers/{WORKER}/command", command=action.value)
            if answer and answer["ok"]:
                return True
            time.sleep(0.05)
        return None

    def ask(self, method: str, path: str, **body: str) -> Any:
        """Send a request directly to the guard, and return its response or None."""
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.port}{path}", json.dumps(body).encode() if body else None, method=method
        )
        try:
            with urllib.request.urlopen(request, timeout=ANSWER_S) as answer:
                return json.loads(answer.read())
        except (OSError, ValueError, urllib.error.URLError):
            return None

    # --- Invariants ---

    def pid(self) -> int | None:
        """Return the PID of the live worker process, if there is one."""
        started = [
            int(line.split()[1]) for line in lines(self.directory / "journal") if line.startswith("start")
        ]
        running = self.guard.processes() & set(started)
        assert len(running) <= 1, f"several workers are running: {running}\n{self.diagnostics()}"
        return next(iter(running), None)

    def until(self, condition: Callable[[], object], what: str) -> None:
        """Wait for ``condition``. On a timeout, include the remote agent's log in the error."""
        try:
            self.guard.until(condition, what)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.diagnostics()}") from None

    def until_settled(self) -> None:
        """Wait until the worker is in the requested state, the guard agrees, and no recovery is running."""

        def is_settled() -> bool:
            snapshot = self.guard.snapshot()
            if snapshot is None or snapshot["recovery"] is not None or not snapshot["workers"]:
                return False
            (worker,) = snapshot["workers"]
            pid = self.pid()
            # If the remote agent is killed during a stop, the exit is not observed and counts as a failure.
            states = ["running"] if self.runs else ["stopped", "failed"]
            return worker["state"] in states and worker["pid"] == pid and (pid is not None) == self.runs

        self.until(is_settled, f"the worker {'runs' if self.runs else 'is stopped'}")
        assert not [line for line in lines(self.directory / "journal") if "second" in line], (
            self.diagnostics()
        )

    def check_signal(self, *, was_sent: bool) -> None:
        wanted = f"signal {signal.SIGRTMIN + self.signals}"

        def count() -> int:
            """Count deliveries, including those that killed a worker before it installed its handler."""
            fatal_deliveries = (
                (self.directory / "launcher.stderr").read_text().count(f"exited: killed by {wanted}\n")
            )
            return Counter(lines(self.directory / "journal"))[wanted] + fatal_deliveries

        if was_sent:
            self.until(count, f"{wanted} has arrived")
        assert count() <= 1, f"{wanted} has arrived {count()} times\n{self.diagnostics()}"

    def check_output(self) -> None:
        """Stop the worker, and compare its output with the guard's copy."""
        self.runs = False
        assert self.do(Action.STOP)
        self.until_settled()
        for suffix in ("log", "err"):
            own = self.directory / "logs" / f"{WORKER}.{suffix}"
            copy = self.guard.data_directory / "remote" / "logs" / f"{WORKER}.{suffix}"
            self.until(copy.exists, f"the first upload of {own}")
            self.until(
                lambda o=own, c=copy: c.stat().st_size >= o.stat().st_size, f"the complete upload of {own}"
            )
            assert own.read_bytes() == copy.read_bytes(), f"{copy} differs from {own}\n{self.diagnostics()}"
            expected: Counter[str] = Counter()
            for line in lines(own):
                pid, _, number = line.split()
                assert int(number) == expected[pid], f"{own}: {line}"
                expected[pid] += 1

    def diagnostics(self) -> str:
        reported = (self.directory / "launcher.stderr").read_text()
        journal = "\n".join(lines(self.directory / "journal"))
        return f"{self.guard.diagnostics()}\n--- launcher\n{reported}\n--- journal\n{journal}"

    def __enter__(self) -> Deployment:
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        try:
            if self.launcher is not None and self.launcher.poll() is None:
                self.launcher.send_signal(signal.SIGTERM if error is None else signal.SIGKILL)
                self.launcher.wait(ANSWER_S)
        finally:
            self.guard.__exit__(kind, error, traceback)
            self.network.close()


def run_seed(directory: Path, kind: Kind, seed: int) -> None:
    """Run one seed. On failure, raise ``AssertionError`` with the command that reproduces it."""
    moments = schedule_of(seed)
    try:
        with Deployment(directory) as deployment:
            deployment.begin()
            for case in moments:
                deployment.run_case(kind, case)
            deployment.check_output()
    except AssertionError as error:
        replay = f"python -m tests.chaos.launcher_moments --kind {kind.value} --seed {seed}"
        raise AssertionError(f"{replay}\n{moments}\n{error}") from None


@click.command()
@click.option("--moments", default=FAULTS_PER_SEED, show_default=True, help="Faults of each kind.")
@click.option("--seed", default=0, show_default=True, help="The first seed. Each seed has five faults.")
@click.option("--kind", type=click.Choice([kind.value for kind in Kind]), help="Default: all kinds.")
def main(moments: int, seed: int, kind: str | None) -> None:
    """Kill a guard or a remote agent, or cut the network, and check that nothing is lost or duplicated."""
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))  # clean up child processes
    failed = 0
    for each in [Kind(kind)] if kind else list(Kind):
        began = time.monotonic()
        for number in range(-(-moments // FAULTS_PER_SEED)):
            with tempfile.TemporaryDirectory(prefix="pg-") as directory:
                try:
                    run_seed(Path(directory), each, seed + number)
                except AssertionError as error:
                    failed += 1
                    click.echo(str(error))
        click.echo(f"{each.value}: {moments} faults in {time.monotonic() - began:.0f} s")
    click.echo(f"{failed} seeds failed")
    sys.exit(failed > 0)


if __name__ == "__main__":
    main()
