"""The lighthouse's messages stay decodable when a job reports steps at the limit of the wire format.

The lighthouse adds to the steps that it receives, and sums them. One result that is out of range makes the
status of all jobs unreadable.
"""

from __future__ import annotations

from random import Random

import pytest

from procguard.lighthouse.events import Publish, SendMessage
from procguard.wire.codec import decode, encode
from procguard.wire.messages import Lookup
from procguard.wire.snapshot_messages import SnapshotRequest
from tests.lighthouse.outcome.launch_scenario import LaunchScenario
from tests.lighthouse.scenario import SETTINGS

LARGEST = 2**63 - 1
STEPS = (0, 1, LARGEST - 1, LARGEST)
REPLICAS = ("a", "b", "c")


def test_the_totals_of_lost_steps_stop_at_the_largest_number():
    job = LaunchScenario()
    job.start("a")
    for attempt in range(1, 4):
        job.train("a", until=LARGEST)
        job.kill("a")
        job.start("a", attempt=attempt)
    job.request("a", step=0)
    assert job.outcome.lost_steps == job.job().cost.steps_lost == LARGEST


@pytest.mark.parametrize("seed", range(20))
def test_every_message_can_be_decoded_whatever_steps_the_replicas_report(seed):
    rng = Random(seed)
    job = LaunchScenario(settings=SETTINGS._replace(standing_lease_s=2.0, join_timeout_s=1.0))
    job.start(*REPLICAS)
    for attempt in range(1, 40):
        step = rng.choice(STEPS)
        name = rng.choice(REPLICAS)
        action = rng.choice(["restart", "request", "commit"])
        if action == "restart":
            job.kill(name)
            job.start(name, attempt=attempt)
        elif action == "request":
            job.request_quorum(*REPLICAS, step=step, can_stand=rng.random() < 0.5)
        else:
            for replica in REPLICAS:
                job.trainer(replica).step = step
            job.request_quorum(name)
        job.advance(rng.choice([0.1, 0.1, 1.2]))
        job.send(b"rank", Lookup(job.trainer(rng.choice(REPLICAS)).token))
        job.send(b"viewer", SnapshotRequest(""))
    for effect in job.effects:
        if isinstance(effect, SendMessage | Publish):
            assert decode(encode(effect.message)) == effect.message
