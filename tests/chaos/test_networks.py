"""Training under network faults, with three trainers on separate simulated hosts (network namespaces).

Each trainer is one data-parallel replica, and sends heartbeats to the lighthouse (the coordination server). A
trainer is evicted when the lighthouse marks it as failed. The tests are skipped if this machine cannot create
network namespaces.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from procguard.wire.snapshot_messages import MemberState
from tests.chaos.network import CUT, HEALTHY, LinkConditions, Network, unavailable_reason
from tests.trainer_job import Trainer, TrainerJob

LIGHTHOUSE = "lighthouse"
HOSTS = ("a", "b", "c")
STEPS = 15
LOSSY = LinkConditions(loss=0.01, delay_s=0.02, jitter_s=0.02)
HOLE = LinkConditions(hole_bytes=200)
"""An MTU black hole. Heartbeats and acknowledgments are small enough to pass, but quorum messages are not."""
HOLE_S = 2.5

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason()),
]


@pytest.fixture(scope="module")
def network() -> Iterator[Network]:
    with Network(LIGHTHOUSE, *HOSTS) as network:
        yield network


@pytest.fixture(scope="module")
def hosts_job(network: Network, tmp_path_factory: pytest.TempPathFactory) -> Iterator[TrainerJob]:
    with TrainerJob(tmp_path_factory.mktemp("networks"), "--bind=0.0.0.0", "--insecure") as job:
        job.address = f"{network.address(LIGHTHOUSE)}:{job.port}"
        job.command_prefixes = {name: network.on(name) for name in HOSTS}
        job.ensure_training(*HOSTS)
        yield job
        network.everywhere(HEALTHY)


@pytest.fixture
def job(network: Network, hosts_job: TrainerJob) -> Iterator[TrainerJob]:
    network.everywhere(HEALTHY)
    hosts_job.ensure_training(*HOSTS)
    yield hosts_job
    network.everywhere(HEALTHY)
    hosts_job.ensure_training(*HOSTS)
    hosts_job.check()


@pytest.fixture
def trainers(job: TrainerJob) -> list[Trainer]:
    """Return the three trainers, once all of them are training."""
    return job.ensure_training(*HOSTS)


def committed(trainer: Trainer) -> int:
    return len(trainer.events_of("step", committed=True))


@pytest.mark.release
def test_training_traffic_passes_through_the_simulated_network_and_all_trainers_are_registered(
    network: Network, job: TrainerJob, trainers: list[Trainer]
) -> None:
    before = network.passed
    job.await_training(*trainers)
    assert network.passed > before
    addresses = {member.ranks[0].process.pid: name for name, member in job.members().items()}
    assert addresses == {trainer.pid: trainer.replica_id for trainer in trainers}


@pytest.mark.release
def test_packet_loss_and_delay_cause_no_step_to_fail(
    network: Network, job: TrainerJob, trainers: list[Trainer]
) -> None:
    before = [(trainer.incarnation, len(trainer.events_of("step", committed=False))) for trainer in trainers]
    steps = [committed(trainer) for trainer in trainers]
    network.everywhere(LOSSY)
    job.until(
        lambda: all(committed(t) > n + STEPS for t, n in zip(trainers, steps, strict=True)),
        "all have trained",
    )
    assert network.dropped > 0
    network.everywhere(HEALTHY)
    job.await_training(*trainers)
    assert [(t.incarnation, len(t.events_of("step", committed=False))) for t in trainers] == before


@pytest.mark.subset("outbound")
@pytest.mark.parametrize(
    ("origin", "target"), [("c", LIGHTHOUSE), (LIGHTHOUSE, "c")], ids=["outbound", "inbound"]
)
def test_a_trainer_cut_off_from_the_lighthouse_in_one_direction_is_evicted_and_later_rejoins(
    network: Network, job: TrainerJob, trainers: list[Trainer], origin: str, target: str
) -> None:
    """The other trainers keep training. The evicted one rejoins once the link is restored."""
    *survivors, victim = trainers
    victim.faulted_incarnations.append(victim.incarnation)
    network.between(origin, target, CUT)
    (cause,) = job.await_notifications(victim, survivors)
    assert cause.startswith("heartbeat timed out")
    job.await_training(*survivors)
    assert job.members()["c"].state is MemberState.FAILED
    network.between(origin, target, HEALTHY)
    job.await_training(*trainers)
    assert victim.incarnation not in victim.faulted_incarnations


@pytest.mark.release
def test_no_trainer_is_evicted_when_large_packets_are_dropped_but_heartbeats_get_through(
    network: Network, job: TrainerJob, trainers: list[Trainer]
) -> None:
    """This simulates an MTU black hole between one trainer and the lighthouse."""
    before = [trainer.incarnation for trainer in trainers]
    dropped = network.dropped
    network.between("c", LIGHTHOUSE, HOLE)
    trainers[0].run_code("manager.report_error(RuntimeError('forces a new quorum'))")
    begun_at_s = job.snapshot().uptime_s
    job.until(lambda: job.snapshot().uptime_s > begun_at_s + HOLE_S, "the black hole has lasted long enough")
    assert network.dropped > dropped
    assert [member.state for member in job.members().values()] == [MemberState.ALIVE] * len(trainers)
    network.everywhere(HEALTHY)
    job.await_training(*trainers)
    assert [trainer.incarnation for trainer in trainers] == before


@pytest.mark.release
def test_a_brief_outage_of_the_whole_network_causes_no_eviction_and_no_failed_step(
    network: Network, job: TrainerJob, trainers: list[Trainer]
) -> None:
    """The outage lasts 0.3 s, and TCP retransmits the lost packets afterward."""
    before = [(trainer.incarnation, len(trainer.events_of("step", committed=False))) for trainer in trainers]
    network.everywhere(CUT)
    # The test runs on the lighthouse's host, so it can query the lighthouse during the outage.
    begun_at_s = job.snapshot().uptime_s
    job.until(lambda: job.snapshot().uptime_s > begun_at_s + 0.3, "0.3 s have passed")
    network.everywhere(HEALTHY)
    job.await_training(*trainers)
    assert [(t.incarnation, len(t.events_of("step", committed=False))) for t in trainers] == before
