"""Recovery time in the proactive example, run as its README describes, when replica 0 fails or leaves.

Two replicas run under torchrun, with and without proactive recovery. The fault occurs mid-step, while the
survivor is in or near its all-reduce. ``told`` is the time from the fault to the survivor's ``on_failure``.
``resumed`` is the time to its next committed step, and includes that step (about ``STEP_TIME_MS``).
``benchmarks.vs_torchft`` compares recovery times with torchft.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import click
import psutil

from benchmarks.fleet import lighthouse
from benchmarks.report import Case, Report, Target, new_report

REPOSITORY = Path(__file__).parent.parent
HOWS = ("leave", "kill", "stop", "wedge")
REPLICAS = 2
STEPS = 12
STEP_TIME_MS = 50
HEARTBEAT_TIMEOUT_MS = 1000
PROGRESS_TIMEOUT_S = 2.0
"""The trainers' progress timeout."""
SLACK_MS = 500
NOTIFICATION_MS = 10
START_S = 30.0
"""The time allowed for two trainers to import torch and reach the step of the fault."""
TIMEOUT_S = 30.0
"""A survivor that has not resumed after this time counts as not recovered."""

Event = dict[str, Any]


PROGRAM = "examples/ddp_proactive/train_ddp_proactive.py"
MODES = {"proactive": True, "waiting": False}
"""Maps each mode to whether proactive recovery is enabled."""


class Replica:
    """One replica group under torchrun."""

    def __init__(
        self, group: int, directory: Path, address: str, options: Sequence[str], *, proactive: bool
    ) -> None:
        self.journal = directory / f"{group}.jsonl"
        self._log = (directory / f"{group}.log").open("w+")
        torchrun = [
            "torch.distributed.run",
            f"--master_port={_free_port()}",
            "--nnodes=1",
            "--nproc_per_node=1",
        ]
        self._process = subprocess.Popen(
            [sys.executable, "-m", *torchrun, PROGRAM, f"--journal={self.journal}", *options],
            cwd=REPOSITORY,
            env={
                **os.environ,
                "PROCGUARD_PROACTIVE_RECOVERY": str(int(proactive)),
                "REPLICA_GROUP_ID": str(group),
                "NUM_REPLICA_GROUPS": str(REPLICAS),
                "PROCGUARD_LIGHTHOUSE": f"http://{address}",
            },
            stdout=self._log,
            stderr=subprocess.STDOUT,
        )

    def events(self, kind: str) -> list[Event]:
        lines = self.journal.read_text().splitlines() if self.journal.exists() else []
        return [event for line in lines if (event := json.loads(line))["event"] == kind]

    def wait(self) -> None:
        """Wait a limited time for the exit. Raises ``RuntimeError`` with the log if the replica failed."""
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(START_S + TIMEOUT_S)
        if self._process.returncode not in (0, None):
            self._log.seek(0)
            raise RuntimeError(f"a survivor exited with {self._process.returncode}:\n{self._log.read()}")

    def end(self) -> None:
        """Kill torchrun and all its descendants."""
        with suppress(psutil.NoSuchProcess):
            torchrun = psutil.Process(self._process.pid)
            for process in [*torchrun.children(recursive=True), torchrun]:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
        self._process.wait()
        self._log.close()


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port: int = server.getsockname()[1]
        return port


def run(how: str, timeout_s: float, *, proactive: bool) -> tuple[float | None, float | None]:
    """Return the milliseconds until the survivor was notified and until it resumed, or None if it did not."""
    options = [f"--how={how}", f"--steps={STEPS}", f"--step-time-ms={STEP_TIME_MS}", f"--timeout={timeout_s}"]
    options.append(f"--progress-timeout={PROGRESS_TIMEOUT_S}")
    with tempfile.TemporaryDirectory() as name, lighthouse() as address:
        replicas = [
            Replica(group, Path(name), address, options, proactive=proactive) for group in range(REPLICAS)
        ]
        try:
            victim, survivor = replicas
            survivor.wait()
            return _times(victim, survivor)
        finally:
            for replica in replicas:
                replica.end()


def _times(victim: Replica, survivor: Replica) -> tuple[float | None, float | None]:
    (ending,) = victim.events("ending")
    steps = [event for event in survivor.events("step") if event["committed"] and event["at"] > ending["at"]]
    notified = [(event["at"] - ending["at"]) * 1000 for event in survivor.events("told")]
    return (notified[0] if notified else None), ((steps[0]["at"] - ending["at"]) * 1000 if steps else None)


def measure(report: Report, how: str, mode: str, rounds: int, timeout_s: float) -> None:
    """Run one scenario ``rounds`` times, and add the results to the report."""
    times = [run(how, timeout_s, proactive=MODES[mode]) for _ in range(rounds)]
    notified = [ms for ms, _ in times if ms is not None]
    name = f"{how}, {mode}"
    if notified:
        report.cases.append(Case.of(f"{name}: told", REPLICAS, notified))
    resumed = [ms if ms is not None else TIMEOUT_S * 1000 for _, ms in times]
    note = "" if notified else "the survivor was not notified"
    if never := sum(ms is None for _, ms in times):
        note = f"{never} of {rounds} not within {TIMEOUT_S:g} s"
    report.cases.append(Case.of(f"{name}: resumed", REPLICAS, resumed, note))
    if mode == "proactive":
        report.targets += targets_of(how, notified, resumed)


def targets_of(how: str, notified: Sequence[float], resumed: Sequence[float]) -> list[Target]:
    """Return the targets for a fault with proactive recovery."""
    if how == "kill":
        return [
            Target.at_most(
                "the longest time in ms to notify the survivor of a kill", NOTIFICATION_MS, max(notified)
            )
        ]
    if how == "stop":
        return [
            Target.at_most(
                "the longest recovery in ms after a freeze", HEARTBEAT_TIMEOUT_MS + SLACK_MS, max(resumed)
            )
        ]
    if how == "wedge":
        return [
            Target.at_most(
                "the longest recovery in ms after a hang", PROGRESS_TIMEOUT_S * 1000 + SLACK_MS, max(resumed)
            )
        ]
    return []


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--rounds", default=5, show_default=True, help="Runs per case.")
@click.option("--how", "hows", type=click.Choice(HOWS), multiple=True, help="Fault to run; may be repeated.")
@click.option("--timeout", default=10.0, show_default=True, help="Collective timeout in seconds.")
def main(*, as_json: bool, rounds: int, hows: Sequence[str], timeout: float) -> None:
    """Measure how quickly the survivor resumes after each kind of fault in replica 0."""
    report = new_report("ddp_proactive")
    for how in hows or HOWS:
        for mode in MODES:
            measure(report, how, mode, rounds, timeout)
    report.show(as_json)


if __name__ == "__main__":
    main()
