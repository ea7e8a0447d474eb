"""Inject seeded faults into a guard ("manager"), a remote agent ("launcher") or the network between them.

    python -m tests.chaos.launcher_moments --moments 50    # of each kind
    python -m tests.chaos.launcher_moments --kind network --seed 17

Around each fault, the worker receives a command or crashes. Afterward it must be in the last requested state.
A file lock detects two live copies of it. Signals are not idempotent, so the worker counts them: an
acknowledged signal must arrive exactly once, and any other at most once. At the end, the guard's copy of the
output must match the worker's byte for byte.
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
from tests.cli.guards import MARK, REPOSITORY, Guard, lines
from tests.lighthouse.running import free_ports

WORKER = "far"
HEARTBEAT_TIMEOUT_S = 1.5
OUTAGE_S_MAX = 3.0
"""Outages are both shorter and longer than the heartbeat timeout."""
BEFORE_S_MAX = 0.3
"""The maximum time between a command and the fault, in either order."""
MOMENTS_A_STORY = 5
ANSWER_S = 60.0

WORKS = """
import fcntl, os, signal, sys, time
os.chdir(sys.argv[1])
def note(*words):
    with open("diary", "a") as diary:
        diary.write(" ".join(map(str, words)) + "\\n")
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


class Deed(str, Enum):
    """What happens to the worker around the time of the fault."""

    NOTHING = "nothing"
    START = "start"
    STOP = "stop"
    RESTART = "restart"
    SIGNAL = "signal"
    DEATH = "death"


class Moment(NamedTuple):
    """A fault and the worker event that accompanies it."""

    deed: Deed
    before_s: float
    """The delay from the worker event to the fault. It is negative if the fault comes first."""
    outage_s: float
    fault: Fault
    """The fault to inject if the network is the failing component."""


def moments_of(seed: int) -> list[Moment]:
    """Return the fault schedule for a seed."""
    chance = random.Random(seed)
    moments, runs = [], True
    for _ in range(MOMENTS_A_STORY):
        deed = chance.choice(list(Deed) if runs else [Deed.NOTHING, Deed.START])
        runs = _runs_after(deed, runs)
        before_s = chance.uniform(-BEFORE_S_MAX, BEFORE_S_MAX)
        outage_s = chance.uniform(0, chance.choice((0.5, OUTAGE_S_MAX)))
        moments.append(Moment(deed, before_s, outage_s, chance.choice(list(Fault))))
    return moments


def _runs_after(deed: Deed, runs: bool) -> bool:
    return {Deed.START: True, Deed.RESTART: True, Deed.STOP: False}.get(deed, runs)


class World:
    """The guard, the remote agent and the proxy between them, with their files in one directory."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.port = free_ports()
        self.guard = Guard(
            folder / "manager",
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
        program = [sys.executable, "-I", "-S", "-c", WORKS, str(self.folder)]
        quick = ["--max-restarts", "1000", "--restart-delay", "0.05"]
        url = f"http://127.0.0.1:{self.network.port}"
        with (self.folder / "launcher.stderr").open("ab") as said:
            self.launcher = subprocess.Popen(
                [
                    *(sys.executable, "-m", "procguard.worker_launcher", "--worker-id", WORKER),
                    *("--manager-url", url, "--command", shlex.join(program), *quick),
                ],
                cwd=self.folder,
                env={**os.environ, "PYTHONPATH": str(REPOSITORY), MARK: self.guard.mark},
                stdin=subprocess.DEVNULL,
                stdout=said,
                stderr=said,
            )

    def kill_launcher(self) -> None:
        assert self.launcher is not None
        self.launcher.kill()
        self.launcher.wait()

    def begin(self) -> None:
        self.guard.start()
        self.guard.until(lambda: self.ask("GET", "/api/workers"), "the manager answers")
        self.start_launcher()
        self.until_settled()

    # --- Faults and commands ---

    def strike(self, kind: Kind, moment: Moment) -> None:
        """Inject one fault and check the invariants afterward."""
        before, self.runs = self.pid(), _runs_after(moment.deed, self.runs)
        answers: list[Any] = []
        doer = threading.Thread(target=lambda: answers.append(self.do(moment.deed)))
        if moment.before_s >= 0:
            doer.start()
            time.sleep(moment.before_s)
            self.fail(kind, moment)
        else:
            threading.Timer(-moment.before_s, doer.start).start()
            self.fail(kind, moment)
            while doer.ident is None:
                time.sleep(0.01)
        doer.join(ANSWER_S)
        assert answers, f"{moment.deed.value} was not answered\n{self.account()}"
        self.until_settled()
        if moment.deed in (Deed.RESTART, Deed.DEATH):
            self.until(lambda: self.pid() not in (None, before), "another process runs")
        if moment.deed is Deed.SIGNAL:
            self.check_signal(was_sent=answers == [True])

    def fail(self, kind: Kind, moment: Moment) -> None:
        if kind is Kind.MANAGER:
            self.guard.kill()
            time.sleep(moment.outage_s)
            self.guard.start()
        elif kind is Kind.LAUNCHER:
            self.kill_launcher()
            time.sleep(moment.outage_s)
            self.start_launcher()
        else:
            self.network.fault = moment.fault
            time.sleep(moment.outage_s)
            self.network.fault = None

    def do(self, deed: Deed) -> bool | None:
        """Perform the action, retrying commands other than signals. Return None if the result is unknown."""
        if deed is Deed.NOTHING:
            return True
        if deed is Deed.DEATH:
            if pid := self.pid():
                os.kill(pid, signal.SIGKILL)
            return True
        if deed is Deed.SIGNAL:
            self.signals += 1
            number = signal.SIGRTMIN + self.signals
            answer = self.ask("POST", f"/api/workers/{WORKER}/command", command="kill", signal=str(number))
            return None if answer is None else bool(answer["ok"])
        until = time.monotonic() + ANSWER_S
        while time.monotonic() < until:
            answer = self.ask("POST", f"/api/workers/{WORKER}/command", command=deed.value)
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
        started = [int(line.split()[1]) for line in lines(self.folder / "diary") if line.startswith("start")]
        living = self.guard.processes() & set(started)
        assert len(living) <= 1, f"{living} live\n{self.account()}"
        return next(iter(living), None)

    def until(self, condition: Callable[[], object], what: str) -> None:
        """Call ``Guard.until``, and add the remote agent's log to a failure."""
        try:
            self.guard.until(condition, what)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.account()}") from None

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
        assert not [line for line in lines(self.folder / "diary") if "second" in line], self.account()

    def check_signal(self, *, was_sent: bool) -> None:
        wanted = f"signal {signal.SIGRTMIN + self.signals}"

        def count() -> int:
            """Count deliveries, including those that killed a worker before it installed its handler."""
            deaths = (self.folder / "launcher.stderr").read_text().count(f"exited: killed by {wanted}\n")
            return Counter(lines(self.folder / "diary"))[wanted] + deaths

        if was_sent:
            self.until(count, f"{wanted} has arrived")
        assert count() <= 1, f"{wanted} has arrived {count()} times\n{self.account()}"

    def check_output(self) -> None:
        """Stop the worker, and compare its output with the guard's copy."""
        self.runs = False
        assert self.do(Deed.STOP)
        self.until_settled()
        for suffix in ("log", "err"):
            own = self.folder / "logs" / f"{WORKER}.{suffix}"
            copy = self.guard.own_folder / "remote" / "logs" / f"{WORKER}.{suffix}"
            self.until(copy.exists, f"the first upload of {own}")
            self.until(lambda o=own, c=copy: c.stat().st_size >= o.stat().st_size, f"all of {own}")
            assert own.read_bytes() == copy.read_bytes(), f"{copy} is not {own}\n{self.account()}"
            expected: Counter[str] = Counter()
            for line in lines(own):
                pid, _, number = line.split()
                assert int(number) == expected[pid], f"{own}: {line}"
                expected[pid] += 1

    def account(self) -> str:
        said = (self.folder / "launcher.stderr").read_text()
        diary = "\n".join(lines(self.folder / "diary"))
        return f"{self.guard.account()}\n--- launcher\n{said}\n--- diary\n{diary}"

    def __enter__(self) -> World:
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        try:
            if self.launcher is not None and self.launcher.poll() is None:
                self.launcher.send_signal(signal.SIGTERM if error is None else signal.SIGKILL)
                self.launcher.wait(ANSWER_S)
        finally:
            self.guard.__exit__(kind, error, traceback)
            self.network.close()


def play(folder: Path, kind: Kind, seed: int) -> None:
    """Run one seed. On failure, raise ``AssertionError`` with the command that reproduces it."""
    moments = moments_of(seed)
    try:
        with World(folder) as world:
            world.begin()
            for moment in moments:
                world.strike(kind, moment)
            world.check_output()
    except AssertionError as error:
        replay = f"python -m tests.chaos.launcher_moments --kind {kind.value} --seed {seed}"
        raise AssertionError(f"{replay}\n{moments}\n{error}") from None


@click.command()
@click.option("--moments", default=MOMENTS_A_STORY, show_default=True, help="Of each kind.")
@click.option("--seed", default=0, show_default=True, help="Of the first story; each has 5 moments.")
@click.option("--kind", type=click.Choice([kind.value for kind in Kind]), help="Left out: all.")
def main(moments: int, seed: int, kind: str | None) -> None:
    """Kill a guard or a remote agent, or cut the network, and check that nothing is lost or duplicated."""
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))  # clean up child processes
    failed = 0
    for each in [Kind(kind)] if kind else list(Kind):
        began = time.monotonic()
        for number in range(-(-moments // MOMENTS_A_STORY)):
            with tempfile.TemporaryDirectory(prefix="pg-") as folder:
                try:
                    play(Path(folder), each, seed + number)
                except AssertionError as error:
                    failed += 1
                    click.echo(str(error))
        click.echo(f"{each.value}: {moments} moments in {time.monotonic() - began:.0f} s")
    click.echo(f"{failed} stories failed")
    sys.exit(failed > 0)


if __name__ == "__main__":
    main()
