"""Training with a cached quorum, in a job of four real trainer processes.

A cached quorum is reused across steps without a request to the lighthouse. A replica loses a step if it has
to discard the step instead of committing it.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest

from procguard.wire.messages import Phase
from tests.trainer_job import Trainer, TrainerJob

pytestmark = pytest.mark.slow

REPLICAS = ("0", "1", "2", "3")
STEPS_WITHOUT_LIGHTHOUSE = 100
"""How many steps to train while the lighthouse is down. They take about 3 s, more than the quorum timeout."""


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TrainerJob]:
    with TrainerJob(tmp_path_factory.mktemp("standing")) as job:
        yield job


def is_standing(job: TrainerJob) -> bool:
    """Return whether the members are reusing a cached quorum."""
    (view,) = job.snapshot().jobs
    return view.quorum is not None and view.quorum.stands


def full_job(job: TrainerJob) -> list[Trainer]:
    """Return the four trainers once they train together with a cached quorum."""
    trainers = job.ensure_training(*REPLICAS)
    job.until(lambda: is_standing(job), "the quorum is reused")
    return trainers


def phase_of(job: TrainerJob, trainer: Trainer) -> Phase:
    return job.members()[trainer.replica_id].ranks[0].phase


def replicas_with_lost_steps(trainers: list[Trainer], seen: list[int]) -> list[str]:
    """Return the IDs of the replicas with an uncommitted step since ``seen``."""
    steps = {t.replica_id: t.events_of("step")[count:] for t, count in zip(trainers, seen, strict=True)}
    return [name for name, taken in steps.items() if not all(step["committed"] for step in taken)]


def leave_and_return(job: TrainerJob, nth: int) -> list[str]:
    """Make one replica leave and a replacement join and heal. Return the replicas that lost a step.

    The peers are notified of the departure while they compute their next step. A peer that entered a
    collective before the notification would lose the step.
    """
    trainers = full_job(job)
    leaver = trainers.pop(nth % len(trainers))
    seen = [len(trainer.events_of("step")) for trainer in trainers]
    leaver.hang("trainer.leaves = True; spin()")  # its peers wait in a collective
    leaver.faulted_incarnations.append(leaver.incarnation)
    job.until(lambda: all(phase_of(job, t) is Phase.COLLECTIVE for t in trainers), "its peers are blocked")
    for trainer in trainers:
        trainer.run_code(f"await_peer_exit(manager, {leaver.incarnation!r})")
    leaver.process.send_signal(signal.SIGUSR1)
    assert leaver.exit_code() == 0
    job.await_training(*trainers)
    joiner = job.start(leaver.replica_id)
    job.await_training(*trainers, joiner)
    assert joiner.events_of("healed")
    return replicas_with_lost_steps(trainers, seen)


@pytest.mark.release
@pytest.mark.parametrize(
    "count",
    [1, pytest.param(20, marks=[pytest.mark.release])],
)
def test_peers_lose_no_step_when_replicas_leave_gracefully_and_rejoin(job: TrainerJob, count: int) -> None:
    assert [leave_and_return(job, nth) for nth in range(count)] == [[]] * count


def test_trainers_lose_no_step_while_the_lighthouse_is_killed_and_later_restarted(job: TrainerJob) -> None:
    trainers = full_job(job)
    seen = [len(trainer.events_of("step")) for trainer in trainers]
    quorum = trainers[0].last["quorum"]
    job.kill_lighthouse()
    enough = [count + STEPS_WITHOUT_LIGHTHOUSE for count in seen]
    job.until(
        lambda: all(len(t.events_of("step")) >= count for t, count in zip(trainers, enough, strict=True)),
        "all have trained without the lighthouse",
    )
    job.start_lighthouse()
    job.until(lambda: len(job.members()) == len(REPLICAS) and is_standing(job), "all have registered again")
    job.await_training(*trainers)
    assert replicas_with_lost_steps(trainers, seen) == []
    assert {trainer.last["quorum"] for trainer in trainers} == {quorum}
    job.check()


@pytest.mark.release
def test_after_a_lighthouse_restart_a_killed_trainer_is_reported_and_its_replacement_joins(
    job: TrainerJob,
) -> None:
    *survivors, victim = full_job(job)
    job.kill_lighthouse()
    job.start_lighthouse()
    job.await_registered(*survivors, victim)
    job.until(lambda: is_standing(job), "the quorum is reused")
    victim.hang()
    victim.inject_signal(signal.SIGKILL)
    assert job.await_notifications(victim, survivors) == {"killed by SIGKILL"}
    job.ensure_training(*REPLICAS)
    job.check()


@pytest.mark.release
def test_each_trainer_logs_only_one_warning_during_a_lighthouse_outage(job: TrainerJob) -> None:
    """Further failed attempts to reconnect are logged at INFO level."""
    offsets = {trainer: len(trainer.log) for trainer in full_job(job)}

    def levels(text: str) -> list[list[str]]:
        """Return, for each trainer, the levels of the lines containing ``text`` logged during this test."""
        logs = (trainer.log[offset:].splitlines() for trainer, offset in offsets.items())
        return [[line.split()[2] for line in lines if text in line] for lines in logs]

    outage = "training continues without it for up to 45 s"
    job.kill_lighthouse()
    job.until(lambda: all(len(each) > 1 for each in levels(outage)), "all have tried to reconnect twice")
    job.start_lighthouse()
    job.until(lambda: all(levels("The lighthouse is reachable again")), "all have reconnected")
    assert [each.count("WARNING") for each in levels(outage)] == [1] * len(REPLICAS)
