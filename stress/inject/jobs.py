"""Runs the jobs on an instrumented copy of the package."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from collections.abc import Collection
from itertools import count
from pathlib import Path
from typing import NamedTuple

from stress.inject.instrument import REPOSITORY, instrument
from stress.inject.sites import Outcome, Site, Step

SCRIPT = Path(__file__).with_name("script.py")
TIMEOUT_S = 120.0


class Job(NamedTuple):
    front_end: str
    options: tuple[str, ...]
    nodes: int = 1
    preloaded: tuple[str, ...] = ()


JOBS = {
    "world": Job("loop", ("--nproc-per-node=3",)),
    "nodes": Job("loop", ("--nnodes=3", "--rdzv-id=job", "--local-addr=127.0.0.1"), nodes=3),
    "replicas": Job("replica", ("--replicas=2",)),
    "trainer": Job(
        "trainer", ("--auto-prepare",), preloaded=("transformers.trainer", "torch.utils.tensorboard")
    ),
}


class Runner:
    """Runs one job at a time, each in a numbered subdirectory. ``names`` are the jobs to prepare for."""

    def __init__(self, directory: Path, names: Collection[str], timeout_s: float = TIMEOUT_S) -> None:
        self._directory = directory
        self._timeout_s = timeout_s
        self._numbers = count()
        self.last_directory = directory
        instrument(directory)
        modules = ["torch._dynamo", "torch.distributed.checkpoint"]
        modules += [module for name in names for module in JOBS[name].preloaded]
        environment = os.environ | {"PYTHONPATH": f"{directory}:{REPOSITORY}", "OMP_NUM_THREADS": "1"}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        self._server = subprocess.Popen(
            [sys.executable, "-u", "-m", "stress.inject.forks", *modules],
            cwd=directory,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def run(self, name: str, *sites: Site, is_reference: bool = False) -> Outcome:
        """Make ``sites`` raise. Without any, the outcome lists all sites that the job has reached."""
        directory = self._directory / str(next(self._numbers))
        directory.mkdir()
        self.last_directory = directory
        for file in ("sites.jsonl", "steps.jsonl"):
            (directory / file).touch()
        plan = {"log": str(directory / "sites.jsonl"), "sites": [site._asdict() for site in sites]}
        request = {
            "directory": str(directory),
            "nodes": JOBS[name].nodes,
            "arguments": _arguments(JOBS[name], self._timeout_s / 6, is_reference=is_reference),
            "environment": {
                "INJECT": json.dumps(plan),
                # A replica whose peer has failed permanently waits this long in each of its attempts.
                "PROCGUARD_QUORUM_TIMEOUT_SEC": str(self._timeout_s / 6),
                "PROCGUARD_CONNECT_TIMEOUT_SEC": str(self._timeout_s / 6),
                "TMPDIR": str(directory),
                "PROCGUARD_ERROR_DIR": str(directory),
            },
            "timeout_s": self._timeout_s,
        }
        assert self._server.stdin is not None and self._server.stdout is not None
        print(json.dumps(request), file=self._server.stdin, flush=True)
        return _read_outcome(directory, json.loads(self._server.stdout.readline()))

    def close(self) -> None:
        self._server.communicate()


def _arguments(job: Job, wait_s: float, *, is_reference: bool) -> list[str]:
    options = [*job.options, "--checkpoint-dir=run", "--checkpoint-every=6", "--max-restarts=2"]
    if job.nodes > 1:
        with socket.create_server(("127.0.0.1", 0)) as free:
            options += ["--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{free.getsockname()[1]}"]
        # The other nodes would wait for ten minutes for one whose launcher has failed.
        options.append(f"--rdzv-conf=join_timeout={wait_s:.0f},connect_timeout={wait_s:.0f}")
    if is_reference:
        plain = [option for option in options if option != "--auto-prepare"]
        return [*plain, str(SCRIPT), job.front_end, "reference"]
    return [*options, str(SCRIPT), job.front_end]


def _read_outcome(directory: Path, exit_codes: list[int] | None) -> Outcome:
    steps = [Step(*json.loads(line)) for line in (directory / "steps.jsonl").read_bytes().splitlines()]
    calls = map(json.loads, (directory / "sites.jsonl").read_bytes().splitlines())
    reached = {
        Site(function, part, kind, scope) for function, part, kind, scopes in calls for scope in scopes
    }
    console = (directory / "console.log").read_text(errors="replace")
    return Outcome(exit_codes, console, steps, sorted(reached))
