"""Graceful stops on SIGTERM, in a job of two replica groups with two real processes each.

When one rank receives the signal, other ranks stop with it. ``scope`` selects which: the ranks of its replica
group, or all ranks of the job.
"""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from tests.test_replica_groups import Agent
from tests.trainer import STEP_S
from tests.trainer_job import Trainer, TrainerJob

pytestmark = pytest.mark.slow

SIGNAL_TIMES = 100


def assert_stopped_together(trainers: list[Trainer]) -> None:
    """Assert that the trainers exited gracefully after the same step."""
    assert [trainer.exit_code() for trainer in trainers] == [0] * len(trainers)
    trainers[0]._job.until(
        lambda: all(trainer.events_of("finished") for trainer in trainers), "all have finished"
    )
    assert len({trainer.last["step"] for trainer in trainers}) == 1
    assert all(trainer.last["committed"] for trainer in trainers)


def stop(directory: Path, scope: str, seed: int) -> None:
    """Send SIGTERM to a random rank at a random time, and assert that the ranks in scope stop together."""
    random_ = random.Random(seed)
    with TrainerJob(directory) as job:
        agent = Agent(job, STOP_SIGNALS="SIGTERM", STOP_SCOPE=scope)
        agent.start("0", "1")
        agent.await_training("0", "1")
        agent.await_listeners()
        group = agent.groups[random_.choice("01")]
        (others,) = (each for each in agent.groups.values() if each is not group)
        for trainer in [*group, *others] if scope == "job" else group:
            trainer.faulted_incarnations.append(trainer.incarnation)
        delay_s = random_.uniform(0, 2 * STEP_S)
        random_.choice(group).run_code(
            f"threading.Timer({delay_s}, os.kill, (os.getpid(), signal.SIGTERM)).start()"
        )
        assert_stopped_together([*group, *others] if scope == "job" else group)
        if scope == "group":
            assert {cause.split()[0] for cause in job.await_notifications(group[0], others)} == {"left"}
            agent.await_training(others[0].replica_id)
        job.check()


@pytest.mark.subset("job")
@pytest.mark.parametrize("scope", ["group", "job"])
def test_sigterm_to_one_rank_makes_its_group_or_job_exit_cleanly_after_the_same_step(
    tmp_path: Path, scope: str
) -> None:
    stop(tmp_path, scope, seed=0)


@pytest.mark.release
@pytest.mark.parametrize("scope", ["group", "job"])
def test_ranks_exit_after_the_same_step_regardless_of_when_sigterm_arrives(
    tmp_path: Path, scope: str
) -> None:
    for seed in range(1, SIGNAL_TIMES // 2 + 1):
        directory = tmp_path / str(seed)
        directory.mkdir()
        stop(directory, scope, seed)
