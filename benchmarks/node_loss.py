"""What the loss of a node costs, compared with torchrun and ``async_save``, and what mirrors cost.

Nodes are namespaces with two ranks each. A node is lost by cutting its link and then killing its processes.
ProcGuard has default settings, except that no standby imports while mirrors are measured. Needs root and
iproute2. ``benchmarks.one_world`` measures ``lose_shard``.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import pairwise
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import click

from benchmarks import network_link
from benchmarks.report import MEDIAN_SAMPLES, Case, Report, Target, new_report
from procguard.lighthouse.lease import read_lease
from stress.nemesis.hosts import Hosts, host_name

JOURNAL = "journal.jsonl"
NODES, RANKS = 2, 2
TABLE_BYTES = 2 << 20
"""The size of each rank's shard of the table, which is nearly all of its state."""
STEADY_STEPS, SAVE_EVERY = 12, 10
WINDOW_STEPS, COPY_STEPS = 100, 5
START_S, LIMIT_S = 300.0, 90.0
PAUSE_S_MAX, REPEATED_MAX, SLOWDOWN_MAX = 20.0, 2, 1.03

Commit = dict[str, Any]
LAUNCH = (f"--nproc-per-node={RANKS}", "-m", "benchmarks.node_loss_worker")
PROCGUARD = ("procguard-run", f"--nnodes={NODES}", "--checkpoint-dir=shared", "--log-dir=logs")
REPLICAS, WORLD = (*PROCGUARD, f"--replicas={NODES}", *LAUNCH, "replicas"), (*PROCGUARD, *LAUNCH, "snapshot")
COLD_WORLD = (*PROCGUARD, "--no-warm-restart", *LAUNCH, "snapshot")


def torchrun(nodes: str) -> tuple[str, ...]:
    rendezvous = "--rdzv-backend=c10d", f"--rdzv-endpoint={host_name(0)}", "--rdzv-id=job"
    options = *rendezvous, f"--nnodes={nodes}", "--max-restarts=3", *LAUNCH, str(SAVE_EVERY)
    # Restarts across nodes fail if the workers share the rendezvous store.
    return (
        "env",
        "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1",
        sys.executable,
        "-m",
        "torch.distributed.run",
        *options,
    )


class Cost(NamedTuple):
    pause_s: float
    repeated: int
    has_read_disk: bool = False


def cost_of(commits: Sequence[Commit], host: str, lost_at: float) -> Cost | None:
    """Return what a loss cost the surviving ``host``, or None if it has not trained two steps since.

    The first of these steps may have been complete on the wire before the loss.
    """
    own = [each for each in commits if each["host"] == host]
    first = sum(each["at"] <= lost_at for each in own)
    if len(own) < first + 2:
        return None
    before, after = max(pairwise(own[first - 1 : first + 2]), key=_gap_s)
    return Cost(_gap_s((before, after)), before["step"] + 1 - after["step"])


def _gap_s(pair: tuple[Commit, Commit]) -> float:
    return float(pair[1]["at"] - pair[0]["at"])


class Job:
    """The same command on each node. Node 0 starts first, so that it hosts the job's coordination."""

    def __init__(self, hosts: Hosts, directory: Path, command: Sequence[str]) -> None:
        self.hosts, self._directory = hosts, directory
        hosts.start(0, command)
        if PROCGUARD[0] in command:
            self.wait(lambda: read_lease(directory / "shared") is not None, START_S)
        for host in range(1, NODES):
            hosts.start(host, command)
        self.await_steps(STEADY_STEPS)

    def log(self, host: int) -> str:
        return (self._directory / f"{host_name(host)}.log").read_text(errors="replace")

    def commits(self, host: int | None = None) -> list[Commit]:
        path = self._directory / JOURNAL
        commits = map(json.loads, path.read_text().split("\n")[:-1] if path.exists() else [])
        return [each for each in commits if host is None or each["host"] == host_name(host)]

    def ready_standbys(self) -> int:
        logs = (path.read_text() for path in self._directory.glob("logs/*/events.jsonl"))
        return sum(each.rfind("standby ready") > each.rfind("standby importing") for each in logs)

    def wait(self, condition: Callable[[], object], limit_s: float) -> bool:
        deadline = time.monotonic() + limit_s
        while not (is_met := bool(condition())) and time.monotonic() < deadline:
            time.sleep(0.2)
        return is_met

    def await_steps(self, steps: int) -> list[Commit]:
        """Wait until each node has committed this many more steps, and return those of node 0."""
        known = [len(self.commits(host)) for host in range(NODES)]
        if not self.wait(
            lambda: all(len(self.commits(host)) >= known[host] + steps for host in range(NODES)), START_S
        ):
            raise click.ClickException(
                f"the job did not train:\n{self.log(0)[-2000:]}\n{self.log(1)[-2000:]}"
            )
        return self.commits(0)[known[0] :][:steps]

    def lose(self, host: int) -> Cost | None:
        lost_at, survivor = time.time(), host_name(1 - host)
        self.hosts.lose(host)
        self.wait(lambda: cost_of(self.commits(), survivor, lost_at), LIMIT_S)
        return cost_of(self.commits(), survivor, lost_at)

    def limit_links(self, bytes_per_s: float) -> None:
        bucket = f"rate {round(8 * bytes_per_s)}bit burst 32kb latency {network_link.QUEUE_MS}ms"
        for host in range(NODES):
            words = f"tc qdisc replace dev eth0 root tbf {bucket}".split()
            subprocess.run([*self.hosts.network.prefix(host), *words], check=True)


@contextmanager
def running(command: Sequence[str]) -> Iterator[Job]:
    with TemporaryDirectory(prefix="node-loss-") as name, closing(Hosts(NODES + 1, Path(name))) as hosts:
        yield Job(hosts, Path(name), command)


def lose_node_0(command: Sequence[str]) -> Cost | None:
    with running(command) as job:
        return job.lose(0)


def lose_shard(command: Sequence[str], trial: int) -> Cost | None:
    """Lose node 1 while a spare waits. The trials are spread over the interval of ``async_save``."""
    with running(command) as job:
        job.hosts.start(NODES, command)
        if command == WORLD and not job.wait(lambda: job.ready_standbys() > NODES, START_S):
            raise click.ClickException(f"not every node has a standby:\n{job.log(NODES)[-2000:]}")
        job.await_steps(2 * SAVE_EVERY + 2 * trial)
        cost = job.lose(1)
        logs = job.log(0) + job.log(NODES)
        return cost and cost._replace(has_read_disk="Resuming from the checkpoint" in logs)


def add_losses(report: Report, name: str, costs: Sequence[Cost | None]) -> list[Cost]:
    pauses_ms = [1000 * each.pause_s if each else None for each in costs]
    report.cases.append(Case.of_trials(f"{name}: pause", NODES, pauses_ms, LIMIT_S))
    if recovered := [each for each in costs if each]:
        report.cases.append(Case.of(f"{name}: lost", NODES, [each.repeated for each in recovered], unit=""))
    # A trial that never recovered misses every target.
    return [each or Cost(LIMIT_S, 10**6) for each in costs]


def measure_node_0(report: Report, trials: int) -> None:
    costs = add_losses(report, "node 0, ProcGuard", [lose_node_0(REPLICAS) for _ in range(trials)])
    add_losses(report, "node 0, torchrun", [lose_node_0(torchrun(f"1:{NODES}"))])
    report.targets += [
        Target.at_most("node 0 lost: longest pause (s)", PAUSE_S_MAX, max(each.pause_s for each in costs)),
        Target.at_most("node 0 lost: most steps repeated", 0, max(each.repeated for each in costs)),
    ]


def measure_mirrors(report: Report, trials: int) -> None:
    """Compare mean step times, because pacing may spread a copy's cost unevenly over the steps."""
    step_s: dict[str, float] = {}
    bytes_per_s = 0.0
    for name, command in (("off", ("env", "PROCGUARD_MIRRORS=0", *COLD_WORLD)), ("on", COLD_WORLD)):
        with running(command) as job:
            # The limit slows the step, so the rate is calibrated on the limited link.
            for _ in range(0 if bytes_per_s else 3):
                bytes_per_s = RANKS * TABLE_BYTES / (COPY_STEPS * _mean_step_s(job.await_steps(STEADY_STEPS)))
                job.limit_links(bytes_per_s)
            job.limit_links(bytes_per_s)
            job.await_steps(2 * STEADY_STEPS)
            step_s[name] = _mean_step_s(commits := job.await_steps(WINDOW_STEPS + 1))
        report.cases.append(Case.of(f"step, mirrors {name}", NODES, [1000 * step_s[name]]))
    ages_ms = [1000 * each["mirror_age_s"] for each in commits if each["mirror_age_s"] is not None]
    if len(ages_ms) < len(commits):
        raise click.ClickException("the job had no mirror, so its step time shows nothing")
    copy_steps = RANKS * TABLE_BYTES / bytes_per_s / step_s["off"]
    report.cases.append(Case.of("mirror age", NODES, ages_ms))
    report.cases.append(Case.of("copy at the link's rate", NODES, [copy_steps], unit="steps"))
    report.targets.append(
        Target.at_most("step with / without mirrors", SLOWDOWN_MAX, step_s["on"] / step_s["off"])
    )


def _mean_step_s(commits: Sequence[Commit]) -> float:
    return mean(map(_gap_s, pairwise(commits)))


PARTS = {"node-0": measure_node_0, "mirrors": measure_mirrors}


@click.command(context_settings={"show_default": True})
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--trials", type=click.IntRange(1), default=MEDIAN_SAMPLES, help="Losses of each kind.")
@click.option("--part", "parts", type=click.Choice(list(PARTS)), multiple=True, default=list(PARTS))
def main(*, as_json: bool, trials: int, parts: Sequence[str]) -> None:
    """Measure the pause and the repeated steps after the loss of a node, and the cost of mirrors."""
    if not network_link.is_available():
        raise click.UsageError("this benchmark creates network namespaces. Run it as root, with iproute2.")
    report = new_report("node_loss")
    for part in parts:
        PARTS[part](report, trials)
        click.echo(f"{part}: {report.targets}", err=True)
    report.show(as_json)


if __name__ == "__main__":
    main()
