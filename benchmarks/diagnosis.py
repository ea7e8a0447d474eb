"""How often procguard-run's diagnosis names the rank and line of a seeded fault.

The seed picks each fault's job size, rank and step. A diagnosis is correct if every node blames exactly that
rank and the first source line in its headline is the marked one. To avoid importing PyTorch for each fault,
the faults of one job size run as the attempts of one job with --warm-restart.
"""

from __future__ import annotations

import importlib.util
import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from fnmatch import fnmatchcase
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import click

from benchmarks.faults import FAULTS, MARK, STEPS
from benchmarks.report import Target, new_report

LAYOUTS = ((2,), (2, 2))
"""The ranks on each node."""
ATTEMPT_LIMIT_S, WARM_UP_LIMIT_S = 60.0, 300.0
ENTRY = """\
import os, sys, time
attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
if attempt == 0:
    if os.environ["LOCAL_RANK"] == "0":
        import {imports}
        open(f"imported-{{os.environ['GROUP_RANK']}}", "w").close()
    while not os.path.exists("ready"):
        time.sleep(0.1)
    sys.exit(1)
path = os.path.abspath(f"fault_{{attempt}}.py")
if os.path.exists(path):
    with open(path) as file:
        exec(compile(file.read(), path, "exec"))
"""

Event = dict[str, Any]


class Trial(NamedTuple):
    name: str
    layout: tuple[int, ...]
    culprit: int
    step: int

    @property
    def script(self) -> str:
        return FAULTS[self.name].script(self.culprit, self.step)

    @property
    def line(self) -> int | None:
        return next((n for n, text in enumerate(self.script.splitlines(), 1) if text.endswith(MARK)), None)


class Result(NamedTuple):
    """``diagnoses`` has each node's last diagnosis, and ``named`` the ranks that any diagnosis blamed."""

    trial: Trial
    diagnoses: list[Event]
    named: set[int]

    @property
    def has_rank(self) -> bool:
        return all(diagnosis.get("ranks") == [self.trial.culprit] for diagnosis in self.diagnoses)

    @property
    def has_line(self) -> bool:
        lines = (
            re.findall(r"\(fault_\d+\.py:(\d+)\)", diagnosis.get("summary", ""))
            for diagnosis in self.diagnoses
        )
        return self.trial.line is None or all(found[:1] == [str(self.trial.line)] for found in lines)

    @property
    def blames_healthy_rank(self) -> bool:
        return bool(self.named - {self.trial.culprit})

    @property
    def is_right(self) -> bool:
        return self.has_rank and self.has_line and not self.blames_healthy_rank

    def __str__(self) -> str:
        name, layout, culprit, _ = self.trial
        summaries = dict.fromkeys(diagnosis.get("summary", "(no diagnosis)") for diagnosis in self.diagnoses)
        fault = f"{name} (rank {culprit} of {sum(layout)}, line {self.trial.line or '-'})"
        return f"{'right' if self.is_right else 'WRONG'}  {fault}: {' | '.join(summaries)}"


def plan(names: Sequence[str], seed: int, layouts: Sequence[tuple[int, ...]] = LAYOUTS) -> list[Trial]:
    """Choose each fault's layout, rank and step from the seed and its name, so that it can be rerun alone."""
    trials = []
    for name in names:
        rng = random.Random(f"{seed} {name}")
        layout = rng.choice([each for each in layouts if sum(each) > 2 or not FAULTS[name].needs_majority])
        trials.append(Trial(name, layout, rng.randrange(sum(layout)), rng.randrange(2, STEPS - 2)))
    return trials


def run_job(trials: Sequence[Trial], directory: Path, timeout_s: float) -> list[Result]:
    """Run trials of one layout. The agents' output stays in ``directory``."""
    layout = trials[0].layout
    imports = sorted({"torch.utils.data", *(FAULTS[trial.name].imports or "torch" for trial in trials)})
    (directory / "train.py").write_text(ENTRY.format(imports=", ".join(imports)))
    for attempt, trial in enumerate(trials, 1):
        (directory / f"fault_{attempt}.py").write_text(trial.script)
    with socket.create_server(("127.0.0.1", 0)) as unused:
        endpoint = f"--rdzv-endpoint=127.0.0.1:{unused.getsockname()[1]}"
    options = [f"--nnodes={len(layout)}", endpoint, "--rdzv-id=faults"] if len(layout) > 1 else []
    options += [f"--max-restarts={len(trials) + 1}", f"--progress-timeout={timeout_s}", "--warm-restart"]
    options += ["--shutdown-timeout=0.5", "--stalled-restarts=0", "--preload=hydra,omegaconf,antlr4,yaml"]
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    with ExitStack() as stack:
        agents = []
        for node, size in enumerate(layout):
            own = [f"--node-rank={node}", f"--nproc-per-node={size}", f"--log-dir=node-{node}"]
            output = stack.enter_context((directory / f"node-{node}.txt").open("w"))
            command = [sys.executable, "-m", "procguard.agent", *options, *own, "train.py"]
            agent = subprocess.Popen(command, cwd=directory, env=environment, stdout=output, stderr=output)
            stack.enter_context(agent)
            stack.callback(agent.terminate)
            agents.append(agent)
        _supervise(agents, trials, directory)
    nodes = [_events(directory, node) for node in range(len(layout))]
    return [_result(trial, attempt, nodes) for attempt, trial in enumerate(trials, 1)]


def _supervise(agents: Sequence[subprocess.Popen[bytes]], trials: Sequence[Trial], directory: Path) -> None:
    """Start the faults once the standbys are ready, and kill attempts that procguard-run leaves hanging."""
    attempt, deadline = 0, time.monotonic() + WARM_UP_LIMIT_S
    while all(agent.poll() is None for agent in agents):
        time.sleep(0.2)
        nodes = [_events(directory, node) for node in range(len(agents))]
        starts = [event for events in nodes for event in events if event.get("state") == "START"]
        if (latest := max((event["agent_restarts"] for event in starts), default=0)) > attempt:
            attempt, deadline = latest, time.monotonic() + ATTEMPT_LIMIT_S
        if attempt == 0 and all(_is_warm(directory, node, events) for node, events in enumerate(nodes)):
            (directory / "ready").touch()
        if not 0 < attempt <= len(trials):
            if time.monotonic() > deadline:
                return
            continue
        trial = trials[attempt - 1]
        has_warned = FAULTS[trial.name].may_only_warn and _result(trial, attempt, nodes).diagnoses[0]
        if has_warned or time.monotonic() > deadline:
            *_, last = ({}, *(e for events in nodes for e in events if e.get("global_rank") == trial.culprit))
            if last.get("state") == "START" and last["agent_restarts"] == attempt:
                with suppress(ProcessLookupError):
                    os.kill(last["worker_id"], signal.SIGKILL)
            if time.monotonic() > deadline + ATTEMPT_LIMIT_S:
                return
    for agent in agents:
        with suppress(subprocess.TimeoutExpired):
            agent.wait(ATTEMPT_LIMIT_S)


def _is_warm(directory: Path, node: int, events: Sequence[Event]) -> bool:
    """Return whether a node's standby is ready. It learns of a worker's imports within a few seconds."""
    imported = directory / f"imported-{node}"
    states = [event["name"] for event in events if event["name"].startswith("standby")]
    return (
        imported.exists() and time.time() > imported.stat().st_mtime + 4 and states[-1:] == ["standby ready"]
    )


def _events(directory: Path, node: int) -> list[Event]:
    texts = (path.read_text() for path in directory.glob(f"node-{node}/*/events.jsonl"))
    events = (json.loads(line) for text in texts for line in text.split("\n")[:-1])
    return [{"name": event["name"], **event["metadata"]} for event in events]


def _result(trial: Trial, attempt: int, nodes: Sequence[Sequence[Event]]) -> Result:
    found = [[e for e in events if e["name"] == "diagnosis" and e["attempt"] == attempt] for events in nodes]
    named = {rank for events in found for event in events for rank in event["ranks"]}
    # This program's own SIGKILL does not count as a diagnosis of the fault.
    if "SIGKILL" not in trial.script:
        found = [[event for event in events if "SIGKILL" not in event["summary"]] for events in found]
    if FAULTS[trial.name].may_only_warn:
        node = next(n for n in range(len(nodes)) if trial.culprit < sum(trial.layout[: n + 1]))
        found = [[event for event in found[node] if event["ranks"]][:1]]  # a slow start warns too
    return Result(trial, [events[-1] if events else {} for events in found], named)


@click.command(context_settings={"show_default": True})
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--seed", type=int, default=0)
@click.option("--only", multiple=True, help="Run the faults that match this pattern, such as 'loader-*'.")
@click.option("--timeout", type=click.FloatRange(2), default=3.0, help="The jobs' --progress-timeout.")
@click.option("--keep", type=click.Path(path_type=Path), help="Keep scripts and logs in this new directory.")
def main(as_json: bool, seed: int, only: tuple[str, ...], timeout: float, keep: Path | None) -> None:
    """Inject faults into plain PyTorch scripts, and check the diagnosis of each."""
    names = [name for name in FAULTS if not only or any(fnmatchcase(name, pattern) for pattern in only)]
    if "hydra" in names and not importlib.util.find_spec("hydra"):
        click.echo("Skipping the fault 'hydra', which needs hydra-core.", err=True)
        names.remove("hydra")
    if not names:
        raise click.UsageError(f"--only matches no fault that can run. Choose from {', '.join(FAULTS)}.")
    if keep and keep.exists():
        raise click.UsageError(f"--keep: {keep} already exists. Name a new directory.")
    report = new_report("diagnosis")
    trials = plan(names, seed)
    with TemporaryDirectory() as temporary, ThreadPoolExecutor() as pool:
        jobs = []
        for layout in sorted({trial.layout for trial in trials}):
            directory = (keep or Path(temporary)).resolve() / f"{sum(layout)}-ranks"
            directory.mkdir(parents=True)
            jobs.append(pool.submit(run_job, [t for t in trials if t.layout == layout], directory, timeout))
        results = [result for job in jobs for result in job.result()]
    for result in results:
        click.echo(result, err=as_json)
    lined = [result for result in results if result.trial.line]
    report.targets += [
        Target.at_least(
            "the number of faults attributed to the correct rank",
            len(results),
            sum(each.has_rank for each in results),
        ),
        Target.at_least(
            "the number of faults attributed to the correct line",
            len(lined),
            sum(each.has_line for each in lined),
        ),
        Target.at_most(
            "the number of diagnoses that blame a healthy rank",
            0,
            sum(each.blames_healthy_rank for each in results),
        ),
    ]
    report.show(as_json)


if __name__ == "__main__":
    main()
