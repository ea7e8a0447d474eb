"""State checks work while the lighthouse or a replica runs an earlier release."""

from __future__ import annotations

import pytest

from tests.compatibility.release import NEWEST, RC1
from tests.compatibility.tiers import cases

pytestmark = pytest.mark.slow

WITHOUT_WEIGHTS = "13b36b59"
"""The last release without weighted checksums."""
TRAINER = """
import sys
import numpy as np
from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager
replicas, faults = int(sys.argv[1]), {int(each) for each in sys.argv[2:]}
state = {"values": np.ones((2, 512))}
manager = Manager(
    RingProcessGroup(), state.update, state.copy, replicas, use_async_quorum=False, check_state_every=3,
    on_divergence="heal",
)
while (step := manager.current_step()) < 12:
    if step in faults:
        faults.remove(step)
        state["values"] *= -1
    manager.start_quorum()
    manager.allreduce(np.ones(1)).wait()
    manager.should_commit()
steps = [each.step for each in manager.divergences()]
print("result", state["values"].mean(), steps, manager.num_participants())
manager.shutdown()
"""


@pytest.mark.parametrize("release", cases([WITHOUT_WEIGHTS, RC1, NEWEST], in_ci=[NEWEST]))
def test_replicas_of_different_releases_with_equal_states_do_not_diverge(release, start, lighthouse):
    lighthouse("current")
    releases = [release, "current"]
    for trainer in [start(each, "-c", TRAINER, 2, REPLICA_GROUP_ID=i) for i, each in enumerate(releases)]:
        trainer.finish()
        assert "result 1.0 [] 2" in trainer.stdout.text


@pytest.mark.parametrize(
    "release", cases([WITHOUT_WEIGHTS, RC1, NEWEST, "current"], in_ci=[NEWEST, "current"])
)
def test_a_negated_array_is_found_and_healed_with_each_lighthouse(release, start, lighthouse):
    lighthouse(release)
    faults = {0: [], 1: [], 2: [5]}
    for trainer in [
        start("current", "-c", TRAINER, 3, *faults[each], REPLICA_GROUP_ID=each) for each in faults
    ]:
        trainer.finish()
        assert "result 1.0 [6] 3" in trainer.stdout.text
