"""The scenarios end with torchrun's result after a warm restart too."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

from tests.adapters.torch.one_world.scenarios import test_scenarios as scenarios
from tests.adapters.torch.one_world.scenarios.common import launcher_events

# On a busy machine, the standby yields to the other tests for minutes.
pytestmark = [pytest.mark.integration, pytest.mark.alone]
under_torchrun = scenarios.under_torchrun


@pytest.mark.subset("checkpointer", "transformers")
@pytest.mark.parametrize("front_end", ["checkpointer", "lightning", "transformers"])
def test_a_warm_restart_changes_nothing(front_end, job, under_torchrun):
    options = *scenarios.ONE_NODE, *scenarios.options_of(front_end), "--log-dir=logs"
    output = job.launch(scenarios.script_of(front_end), *options, FAULT="warm").finish()
    assert "warm start" in launcher_events(job.directory) and "retried cold" not in output
    assert scenarios.resumed_step(job)
    assert scenarios.results_in(job.directory) == under_torchrun(front_end)
