"""Standing quorums with four real trainers, whose steps commit while replicas join and leave."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from procguard.wire.messages import Phase
from tests.job import Job, Trainer

REPLICAS = ("0", "1", "2", "3")
STEPS_ALONE = 100
"""Steps to take without the lighthouse: about 3 s on an idle machine, and longer than a quorum timeout."""


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Job]:
    with Job(tmp_path_factory.mktemp("standing")) as job:
        yield job


def stands(job: Job) -> bool:
    """Return whether the members are reusing a standing quorum."""
    (view,) = job.snapshot().jobs
    return view.quorum is not None and view.quorum.stands


def whole(job: Job) -> list[Trainer]:
    trainers = job.fill(*REPLICAS)
    job.until(lambda: stands(job), "their quorum stands")
    return trainers


def phase_of(job: Job, trainer: Trainer) -> Phase:
    return job.members()[trainer.replica_id].ranks[0].phase


def lost(trainers: list[Trainer], seen: list[int]) -> list[str]:
    """Return the IDs of the replicas with an uncommitted step since ``seen``."""
    steps = {t.replica_id: t.said("step")[count:] for t, count in zip(trainers, seen, strict=True)}
    return [name for name, taken in steps.items() if not all(step["committed"] for step in taken)]


def leave_and_return(job: Job, nth: int) -> list[str]:
    """Make one replica leave and a replacement join and heal. Return the replicas that lost a step.

    The peers receive the departure while they compute their next step. A peer that entered a collective
    before that would lose the step.
    """
    trainers = whole(job)
    leaver = trainers.pop(nth % len(trainers))
    seen = [len(trainer.said("step")) for trainer in trainers]
    leaver.hang("trainer.leaves = True; spin()")  # its peers wait in a collective
    leaver.struck.append(leaver.incarnation)
    job.until(lambda: all(phase_of(job, t) is Phase.COLLECTIVE for t in trainers), "the others wait for it")
    for trainer in trainers:
        trainer.do(f"hear_of(manager, {leaver.incarnation!r})")
    leaver.process.send_signal(signal.SIGUSR1)
    assert leaver.exit_code() == 0
    job.trains(*trainers)
    newcomer = job.start(leaver.replica_id)
    job.trains(*trainers, newcomer)
    assert newcomer.said("healed")
    return lost(trainers, seen)


def test_peers_lose_no_step_when_a_replica_leaves_and_rejoins(job: Job) -> None:
    assert leave_and_return(job, 0) == []


@pytest.mark.chaos
def test_peers_lose_no_step_in_twenty_departures_and_rejoins(job: Job) -> None:
    assert [leave_and_return(job, nth) for nth in range(20)] == [[]] * 20


def test_killing_the_lighthouse_costs_no_step(job: Job) -> None:
    trainers = whole(job)
    seen = [len(trainer.said("step")) for trainer in trainers]
    quorum = trainers[0].last["quorum"]
    job.kill_lighthouse()
    enough = [count + STEPS_ALONE for count in seen]
    job.until(
        lambda: all(len(t.said("step")) >= count for t, count in zip(trainers, enough, strict=True)),
        "they have trained on without the lighthouse",
    )
    job.start_lighthouse()
    job.until(lambda: len(job.members()) == len(REPLICAS) and stands(job), "it knows them again")
    job.trains(*trainers)
    assert lost(trainers, seen) == []
    assert {trainer.last["quorum"] for trainer in trainers} == {quorum}
    job.check()


def test_failures_and_joins_are_handled_after_a_lighthouse_restart(job: Job) -> None:
    *survivors, victim = whole(job)
    job.kill_lighthouse()
    job.start_lighthouse()
    job.knows(*survivors, victim)
    job.until(lambda: stands(job), "their quorum stands")
    victim.hang()
    victim.strike(signal.SIGKILL)
    assert job.told(victim, survivors) == {"killed by SIGKILL"}
    job.fill(*REPLICAS)
    job.check()


def test_a_lighthouse_outage_is_logged_once(job: Job, tmp_path: Path) -> None:
    """The warning says that training continues, not that it waits."""
    trainers = whole(job)
    before = [len(trainer.log) for trainer in trainers]
    job.kill_lighthouse()
    said = "training continues without it for up to 45 s"
    job.until(lambda: all(said in t.log[n:] for t, n in zip(trainers, before, strict=True)), "all say so")
    job.start_lighthouse()
    job.until(
        lambda: all("The lighthouse is reachable again" in t.log for t in trainers), "and that it is back"
    )
    assert [t.log[n:].count(said) for t, n in zip(trainers, before, strict=True)] == [1] * len(trainers)
