"""Runs functions of ``programs`` as the ranks of real replicas, with a real lighthouse."""

from __future__ import annotations

import json
import uuid

import pytest

from tests.harness.job import Job
from tests.harness.waiting import LONG_DEADLINE_S


def require_fsdp2():
    if pytest.importorskip("torch").__version__ < "2.7":
        pytest.skip("FSDP2 of PyTorch 2.6 does not run on CPUs, with or without ProcGuard")


class ForkedReplicas(Job):
    """A job whose ranks the test starts itself, without a launcher."""

    deadline_s = LONG_DEADLINE_S

    def __init__(self, forkserver, lighthouse, directory):
        super().__init__(directory, PROCGUARD_LIGHTHOUSE=lighthouse, PROCGUARD_JOB_ID=uuid.uuid4().hex)
        self._forkserver = forkserver

    def start(self, program, replica, ranks=1, restart_count=0, **arguments):
        """Start one replica and return its ranks."""
        if any("fsdp" in str(value) for value in arguments.values()):
            require_fsdp2()
        run, started = uuid.uuid4().hex, []
        place = {"REPLICA_GROUP_ID": replica, "WORLD_SIZE": ranks}
        attempt = {"TORCHELASTIC_RUN_ID": run, "TORCHELASTIC_RESTART_COUNT": restart_count}
        for rank in range(ranks):
            name = f"{replica}-{rank}-{run}"
            words = program, json.dumps(arguments), self.directory / f"{name}.log"
            started.append(self.fork(self._forkserver, *words, name=name, RANK=rank, **place, **attempt))
        return started

    def wait(self, processes):
        """Fail as soon as a rank raises an exception, because the others may then wait until a timeout."""

        def have_exited():
            codes = [each.poll() for each in processes]
            assert None not in codes or 1 not in codes, self.logs()
            return None not in codes and codes

        return self.until(have_exited, "the ranks exit")

    def results(self, ranks):
        """Return what each rank returned, or ``{"rejected": message}`` for a ``UsageError``."""
        assert not any(self.wait(ranks)), self.logs()
        return [json.loads(rank.log.with_suffix(".json").read_text()) for rank in ranks]

    def run(self, program, replicas=1, ranks=1, **arguments):
        return self.results(
            [rank for each in range(replicas) for rank in self.start(program, each, ranks, **arguments)]
        )
