"""Restart time of a multi-node job under procguard-run and torchrun, with default and tuned settings.

Each trial starts a new job on loopback, with one worker per agent, and injects one fault. It measures the
time until the last new worker has started, and until that worker has imported torch and finished a Gloo
all-reduce. A frozen node (SIGSTOP) stands in for a lost host, whose connections stay open. A killed node
loses all its processes; a killed agent loses its worker, but ProcGuard's monitor process survives.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from itertools import product
from pathlib import Path
from random import Random
from typing import NamedTuple

import click
import psutil

from benchmarks.fleet import lighthouse
from benchmarks.loops.descendants import kill_descendants_on_exit
from benchmarks.loops.journal import Event, Reader
from benchmarks.report import MEDIAN_SAMPLES, Case, Report, Target, new_report
from benchmarks.timeouts import COLLECTIVE_TIMEOUT, DEFAULT, SETTINGS, TUNED
from benchmarks.trials import POLL_S, Trial, run_trials
from procguard.system.network.servers import ReservedPort

PROCGUARD, TORCHRUN, TORCHRUN_ON_PROCGUARD = "procguard-run", "torchrun", "torchrun on ProcGuard"
LAUNCHERS = {
    PROCGUARD: ("procguard.agent",),
    TORCHRUN: ("torch.distributed.run", "--rdzv-backend=c10d"),
    TORCHRUN_ON_PROCGUARD: ("torch.distributed.run", "--rdzv-backend=procguard"),
}
FAULTS = (
    "node frozen",
    "node killed",
    "agent killed",
    "worker killed",
    "first node killed",
    "node terminated",
)
FROZEN, KILLED, AGENT_KILLED, WORKER_KILLED, FIRST_KILLED, TERMINATED = FAULTS
TUNED_RENDEZVOUS = ("last_call_timeout=1", "keep_alive_interval=1", "keep_alive_max_attempt=2")
C10D_ENVIRONMENT = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
"""In torch 2.13, a node that joins a running job otherwise waits indefinitely for the store address."""
TARGETS_MS = {WORKER_KILLED: 300, AGENT_KILLED: 500, TERMINATED: 500}
WORKER = Path(__file__).with_name("agent_worker.py")
START_S = 120.0


class Scenario(NamedTuple):
    """One combination of fault, launcher and timeout settings."""

    fault: str
    launcher: str
    settings: str

    @property
    def waits_long(self) -> bool:
        reported = (
            (WORKER_KILLED,) if self.launcher == TORCHRUN else (WORKER_KILLED, AGENT_KILLED, TERMINATED)
        )
        return self.settings == DEFAULT and self.fault not in reported


class Node:
    """An agent and its worker. With c10d, node 0 hosts the rendezvous store."""

    def __init__(self, scenario: Scenario, index: int, nodes: int, endpoint: str, directory: Path) -> None:
        journal, self.log = directory / f"{index}.jsonl", directory / f"{index}.log"
        self.journal = Reader(journal)
        conf, script = [f"is_host={index == 0}"], [str(WORKER), str(journal)]
        if scenario.settings == TUNED:
            conf += TUNED_RENDEZVOUS
            script.append(str(COLLECTIVE_TIMEOUT[TUNED].total_seconds()))
        flags = [f"--rdzv-endpoint={endpoint}", "--rdzv-id=benchmark", f"--rdzv-conf={','.join(conf)}"]
        flags += [f"--nnodes=1:{nodes}", "--max-restarts=100", "--local-addr=127.0.0.1"]
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "TMPDIR": str(directory)}
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", *LAUNCHERS[scenario.launcher], *flags, *script],
                stdout=log,
                stderr=log,
                env={**environment, **(C10D_ENVIRONMENT if scenario.launcher == TORCHRUN else {})},
            )

    def freeze(self) -> list[psutil.Process]:
        """Suspend all processes of the node, and return them."""
        if self.process.poll() is not None:
            return []
        agent = psutil.Process(self.process.pid)
        processes = [agent, *agent.children(recursive=True)]
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.suspend()
        return processes

    def kill(self) -> None:
        """Kill all processes of the node. They are suspended first, so none can report another's exit."""
        for process in self.freeze():
            with suppress(psutil.NoSuchProcess):
                process.kill()
        self.process.wait()


def running_workers(nodes: Sequence[Node], since: float) -> list[Event]:
    """Return each node's first all-reduce with exactly these nodes, or nothing if one is missing."""
    found = [
        [
            event
            for event in node.journal.read()
            if event["started_at"] > since and event["size"] == len(nodes)
        ]
        for node in nodes
    ]
    return [events[0] for events in found] if all(found) else []


def inject(fault: str, nodes: list[Node]) -> None:
    """Inject a fault, and remove a lost node from the list."""
    worker = nodes[-1].journal.read()[-1]["pid"]
    if fault == WORKER_KILLED:
        os.kill(worker, signal.SIGKILL)
    elif fault == AGENT_KILLED:
        nodes.pop().process.kill()
        with suppress(ProcessLookupError):
            os.kill(worker, signal.SIGKILL)
    elif fault == FROZEN:
        nodes.pop().freeze()
    elif fault == TERMINATED:
        nodes.pop().process.terminate()
    else:
        nodes.pop(0 if fault == FIRST_KILLED else -1).kill()


def start_job(stack: ExitStack, scenario: Scenario, size: int) -> list[Node]:
    """Start all nodes and wait for their first all-reduce."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    if scenario.launcher == TORCHRUN:
        with closing(ReservedPort()) as held:
            endpoint = f"127.0.0.1:{held.port}"
    else:
        endpoint = stack.enter_context(lighthouse())
    nodes = [Node(scenario, index, size, endpoint, directory) for index in range(size)]
    for node in nodes:
        stack.callback(node.kill)
    deadline = time.monotonic() + START_S
    while not running_workers(nodes, since=0):
        if time.monotonic() > deadline or any(node.process.poll() is not None for node in nodes):
            logs = "\n".join(node.log.read_text()[-2000:] for node in nodes)
            raise click.ClickException(f"{scenario}: the job did not start\n{logs}")
        time.sleep(POLL_S)
    return nodes


class Restart(NamedTuple):
    """Milliseconds from the fault, for the slowest worker."""

    started: float
    reduced: float


def trial(scenario: Scenario, size: int, seed: int, limit_s: float, results: list[Restart | None]) -> Trial:
    """Run one job with one fault. The result is None if it did not restart within the limit."""
    with ExitStack() as stack:
        nodes = start_job(stack, scenario, size)
        time.sleep(Random(seed).uniform(0.1, 0.6))
        at = time.monotonic()
        inject(scenario.fault, nodes)
        while not (events := running_workers(nodes, at)) and time.monotonic() < at + limit_s:
            yield
        times = (1000 * (max(event[key] for event in events) - at) for key in ("started_at", "at"))
        results.append(Restart(*times) if events else None)
        click.echo(f"{', '.join(scenario)}: {results[-1]}", err=True)


def add(
    report: Report, scenario: Scenario, size: int, results: Sequence[Restart | None], limit_s: float
) -> None:
    """Add the results of one scenario to the report."""
    name = ", ".join(scenario)
    started = [result.started if result else None for result in results]
    reduced = [result.reduced if result else None for result in results]
    report.cases.append(Case.of_trials(f"{name}: started", size, started, limit_s))
    report.cases.append(Case.of_trials(f"{name}: first all-reduce", size, reduced, limit_s))
    if scenario.launcher == PROCGUARD and (bound := TARGETS_MS.get(scenario.fault)):
        late = sum(ms is None or ms > bound for ms in started)
        report.targets.append(
            Target.at_most(f"the number of restarts slower than {bound} ms ({name})", 0, late)
        )


@click.command(context_settings={"show_default": True})
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--trials", type=click.IntRange(1), default=MEDIAN_SAMPLES, help="Jobs per scenario.")
@click.option("--nodes", type=click.IntRange(2), default=2, help="Nodes per job.")
@click.option(
    "--fault",
    "faults",
    type=click.Choice(FAULTS),
    multiple=True,
    default=(FROZEN, AGENT_KILLED, WORKER_KILLED),
)
@click.option(
    "--launcher",
    "launchers",
    type=click.Choice(list(LAUNCHERS)),
    multiple=True,
    default=(PROCGUARD, TORCHRUN),
)
@click.option("--settings", type=click.Choice(SETTINGS), multiple=True, default=SETTINGS)
@click.option("--limit", "limit_s", default=75.0, help="Seconds to observe a job after the fault.")
def main(
    *,
    as_json: bool,
    trials: int,
    nodes: int,
    faults: Sequence[str],
    launchers: Sequence[str],
    settings: Sequence[str],
    limit_s: float,
) -> None:
    """Measure how quickly a job restarts after a worker or a node fails."""
    report = new_report("agent")
    results: dict[Scenario, list[Restart | None]] = {
        Scenario(*key): [] for key in product(faults, launchers, settings)
    }
    quick = [(one, seed) for seed in range(trials) for one in results if not one.waits_long]
    slow = [(one, seed) for one in results if one.waits_long for seed in range(trials)]
    with kill_descendants_on_exit():
        for plan, overlap in ((quick, False), (slow, True)):
            run_trials(
                (trial(one, nodes, seed, limit_s, results[one]) for one, seed in plan), overlap=overlap
            )
    for scenario, found in results.items():
        add(report, scenario, nodes, found, limit_s)
    report.show(as_json)


if __name__ == "__main__":
    main()
