"""The oldest frameworks that work without replicas resume bit for bit.

``python -m tests.environments`` runs these tests against the installed wheel.
"""

from __future__ import annotations

import pytest

from tests.adapters.torch.one_world.worlds import World, serving

FEATURES = {
    "transformers": ["edits workers", "epochs", "stream", "best", "twice"],
    "lightning": ["edits", "old-package", "reload", "stream", "combined", "workers persistent"],
}


@pytest.fixture(scope="module")
def server():
    with serving("transformers.trainer", "lightning.pytorch", "pytorch_lightning") as server:
        yield server


@pytest.mark.parametrize(
    ("script", "features"), [(name, each) for name in FEATURES for each in FEATURES[name]]
)
def test_faults_change_nothing(script, features, job, server):
    world = World(job, server, script, features)
    faults = (
        "SIGTERM:2,SIGTERM:5,SIGKILL:8" if script == "transformers" else "SIGTERM:3,SIGTERM:11,SIGKILL:26"
    )
    assert world.result("observed", faults=faults, OBSERVE="run") == world.result("plain")
    assert "cannot be restored" not in world.output and "script has changed" not in world.output
