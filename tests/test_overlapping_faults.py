"""A second fault that comes before the job has fully recovered from the first one.

``tests/sim/test_takeovers.py`` has such sequences for the lighthouse's node and the checkpoint directory.
"""

from __future__ import annotations

from contextlib import contextmanager

import pytest

from stress.nemesis.network import address
from tests.harness.training import STEPS_TO_CONFIRM

pytestmark = pytest.mark.slow

OUTAGE_S = 15.0
"""A third of the lease, and far more than the steps take."""
STEPS_UNTIL_LEASE = 6
WAITS = "while not os.path.exists('go'): time.sleep(0.01)"
NO_LEASE_AFTER_A_HEAL = pytest.mark.xfail(
    raises=pytest.fail.Exception,
    reason="Replicas hold no lease while the lighthouse verifies a heal, so an outage then pauses training.",
)


@contextmanager
def cut_off(training, lighthouse):
    training.hosts.network.connect(2, False)
    yield
    training.hosts.network.connect(2, True)


def suspended(training, lighthouse):
    return lighthouse.frozen()


@pytest.mark.release
@pytest.mark.parametrize("outage", [cut_off, suspended])
@pytest.mark.parametrize(
    "steps_after_heal",
    [
        pytest.param(0, marks=NO_LEASE_AFTER_A_HEAL),
        pytest.param(STEPS_UNTIL_LEASE, marks=pytest.mark.release),
    ],
)
def test_training_continues_through_a_lighthouse_outage_after_a_heal(training, outage, steps_after_heal):
    training.use_hosts(3)
    lighthouse = training.spawn("procguard-lighthouse", "--bind=0.0.0.0", "--insecure", host=2)
    options = "--replicas=2", "--nnodes=2", "--rdzv-id=job"
    variables = {"PROCGUARD_LIGHTHOUSE": f"{address(2)}:29510"}
    nodes = [training.node(*options, f"--node-rank={host}", host=host, **variables) for host in (0, 1)]
    training.await_steps(replicas=2)
    training.inject("healed_at = step", when="restarts == 1")
    is_healed = training.inject(WAITS, when=f"step >= globals().get('healed_at', 1e9) + {steps_after_heal}")
    training.inject("os.kill(os.getpid(), 9)", when="replica == 1")
    training.until(is_healed, "replica 1 has healed")
    with outage(training, lighthouse):
        training.write("go")
        try:
            training.await_steps(replicas=2, count=3 * STEPS_TO_CONFIRM, within_s=OUTAGE_S)
            has_paused = False
        except AssertionError:
            has_paused = True
    training.await_steps(replicas=2)
    training.finish(nodes, ranks=2)
    if has_paused:
        pytest.fail("training paused until the lighthouse was back")
