"""Fault injection into real processes that run torchft's unmodified Manager and Gloo group on ProcGuard.

The training script, ``tests/torchft_train.py``, uses only torchft. Its collective timeout is longer than the
test's deadline, so the survivors continue in time only if ProcGuard aborts their collective.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.harness.forkserver import ForkServer
from tests.harness.job import Job
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY, Process
from tests.harness.torchft_releases import RELEASES, environment_with
from tests.harness.waiting import LONG_DEADLINE_S
from tests.lighthouse.running import Lighthouse

pytestmark = pytest.mark.py311("torchft")

RANKS = 2
COMMAND = REPOSITORY / "procguard/adapters/torchft/__main__.py", Path(__file__).with_name("torchft_train.py")
STEPS_TO_FINISH = 10
LONG_TIMEOUTS = (
    "--heartbeat-timeout-ms=5000",
    "--thread-heartbeat-timeout-ms=20000",
    "--disconnect-grace-ms=3000",
)
"""Longer lighthouse timeouts, because a loaded machine may delay a heartbeat by a second."""
Event = dict[str, Any]


class Groups(Job):
    deadline_s = LONG_DEADLINE_S

    def __init__(self, forkserver: ForkServer, directory: Path, port: int) -> None:
        super().__init__(directory, LAST_STEP="last_step", PROCGUARD_LIGHTHOUSE=f"127.0.0.1:{port}")
        self._forkserver = forkserver

    def start(self, group: str, **environ: str) -> list[Process]:
        """Start all ranks of a replica group, with their own store."""
        place = {"REPLICA_GROUP_ID": group, "WORLD_SIZE": RANKS}
        store = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": reserve_ports()}
        trainers = []
        for rank in range(RANKS):
            trainers.append(
                self.fork(self._forkserver, self.directory, *COMMAND, RANK=rank, **place, **store, **environ)
            )
            # Clients of a missing store retry with exponential backoff.
            self.until(lambda: trainers[0].events_of("store"), "rank 0 opens the store")
        return trainers

    def train(self, *trainers: Process, groups: int) -> None:
        """Wait until each trainer commits two more steps with ``groups`` participants."""

        def count(trainer: Process) -> int:
            return len(trainer.events_of("step", committed=True, participants=groups))

        wanted = {trainer: count(trainer) + 2 for trainer in trainers}
        self.until(lambda: all(count(t) >= wanted[t] for t in trainers), f"{groups} groups commit together")

    def finish(self, *trainers: Process) -> list[Event]:
        """Stop all trainers at the same future step, and return their final events."""
        self.write("last_step", str(max(t.events_of("step")[-1]["step"] for t in trainers) + STEPS_TO_FINISH))
        assert set(self.wait(trainers)) == {0}, self.logs()
        return [trainer.events_of("ended")[0] for trainer in trainers]


@pytest.fixture(scope="module", params=RELEASES)
def forkserver(request: pytest.FixtureRequest) -> Iterator[ForkServer]:
    modules = "tests.harness.script_forkserver", "torch._dynamo", "torchft"
    with closing(ForkServer(*modules, **environment_with(request.param))) as forkserver:
        yield forkserver


@pytest.fixture
def job(forkserver: ForkServer, tmp_path: Path) -> Iterator[Groups]:
    with (
        Lighthouse("--port=0", *LONG_TIMEOUTS) as lighthouse,
        Groups(forkserver, tmp_path, lighthouse.listening().port) as job,
    ):
        yield job


@pytest.mark.parametrize(
    "fsdp", [pytest.param("0", id="ddp", marks=pytest.mark.release), pytest.param("1", id="fsdp")]
)
def test_a_replica_group_keeps_training_when_its_peer_group_is_killed_and_later_rejoins(
    job: Groups, fsdp: str
) -> None:
    """Two groups of two ranks train with DDP or FSDP. Group 1 is killed mid-step and then restarted.

    It must load the state of group 0, and both groups must finish with the same weights.
    """
    zero, one = job.start("0", FSDP=fsdp), job.start("1", FSDP=fsdp)
    job.train(*zero, *one, groups=2)

    # Suspend rank 1 of group 1, so that its peer in group 0 blocks in a collective. Gloo does not detect a
    # suspended rank, and aborting the Gloo group does not unblock that collective.
    one[1].send_signal(signal.SIGSTOP)
    # Kill rank 0 of group 1. Both ranks of group 0 must be notified, including the blocked one.
    one[0].kill()
    job.train(*zero, groups=1)
    assert all("Peer failure received: replica 1:" in trainer.output for trainer in zero)
    one[1].kill()

    one = job.start("1", FSDP=fsdp)
    job.train(*zero, *one, groups=2)
    assert all(trainer.events_of("healed") for trainer in one)
    ended = job.finish(*zero, *one)
    for rank in range(RANKS):
        weights = {(e["step"], e["weights"]) for e in ended if e["rank"] == rank}
        assert len(weights) == 1, ended
    # The two ranks of a group hold different shards.
    assert len({event["weights"] for event in ended}) == RANKS
    losses = [step["loss"] for step in zero[0].events_of("step", committed=True)]
    assert losses[-1] < losses[0] / 2
