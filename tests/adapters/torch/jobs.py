"""Runs functions of ``programs`` as the ranks of real replicas, with a real lighthouse."""

from __future__ import annotations

import json
import os
import signal
import time
import uuid
from contextlib import suppress

import pytest

from tests.forkserver import Child

DEADLINE_S = 150


def require_fsdp2():
    if pytest.importorskip("torch").__version__ < "2.7":
        pytest.skip("FSDP2 of PyTorch 2.6 does not run on CPUs, with or without ProcGuard")


class Job:
    """A training job whose replicas are forked processes that log to ``directory``."""

    def __init__(self, forkserver, lighthouse, directory):
        self.directory = directory
        self._forkserver = forkserver
        self._environ = {"PROCGUARD_LIGHTHOUSE": lighthouse, "PROCGUARD_JOB_ID": uuid.uuid4().hex}
        self._children = []

    def start(self, program, replica, ranks=1, restart_count=0, **arguments):
        """Start one replica and return its ranks."""
        if any("fsdp" in str(value) for value in arguments.values()):
            require_fsdp2()
        run, started = uuid.uuid4().hex, []
        for rank in range(ranks):
            child = Child(self.directory / f"{replica}-{rank}-{run}.log")
            place = {
                "REPLICA_GROUP_ID": replica,
                "RANK": rank,
                "WORLD_SIZE": ranks,
                "TORCHELASTIC_RUN_ID": run,
                "TORCHELASTIC_RESTART_COUNT": restart_count,
            }
            environ = self._environ | {name: str(value) for name, value in place.items()}
            self._forkserver.start(child, [program, json.dumps(arguments), str(child.log)], environ)
            started.append(child)
        self._children += started
        return started

    def wait(self, children):
        deadline = time.monotonic() + DEADLINE_S
        while any(child.code is None for child in children):
            assert time.monotonic() < deadline and not any(c.code == 1 for c in children), self.logs()
            time.sleep(0.01)

    def results(self, children):
        """Return what each rank returned, or ``{"rejected": message}`` for a ``UsageError``."""
        self.wait(children)
        assert all(child.code == 0 for child in children), self.logs()
        return [json.loads(child.log.with_suffix(".json").read_text()) for child in children]

    def run(self, program, replicas=1, ranks=1, **arguments):
        return self.results(
            [c for each in range(replicas) for c in self.start(program, each, ranks, **arguments)]
        )

    def kill(self, children=None):
        for child in self._children if children is None else children:
            if child.pid and child.code is None:
                with suppress(ProcessLookupError):
                    os.kill(child.pid, signal.SIGKILL)

    def logs(self):
        logs = [child.log for child in self._children if child.log.exists()]
        return "\n".join(f"--- {log.name}\n{log.read_text()[-2500:]}" for log in logs)
