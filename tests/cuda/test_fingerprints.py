"""The fingerprint of a step on a GPU."""

from __future__ import annotations

import torch

from procguard.adapters.torch.one_world.step_recorder import StepRecorder
from tests.cuda.emulator import variable


def recorded(device):
    """Return the fingerprint of one update, and the host synchronizations that recording it has caused."""
    weight = torch.nn.Parameter(torch.arange(1000.0).to(device))
    weight.grad, batch = torch.ones_like(weight), torch.arange(500).to(device)
    optimizer = torch.optim.SGD([weight], 0.5, foreach=False)
    recorder, before = StepRecorder("s", [optimizer], lambda _: None), variable("host_synchronizations").value
    recorder.batch_fetched(batch)
    recorder.before_update(optimizer)
    optimizer.step()
    recorder.after_update(optimizer)
    recorder.step_ended()
    syncs = variable("host_synchronizations").value - before
    recorder.flush(waits=True)
    return recorder.fingerprint, syncs


def test_it_equals_that_of_a_cpu_and_needs_no_host_sync(cuda):
    variable("launch_delay_ms").value = 5
    fingerprint, syncs = recorded("cuda")
    assert syncs == 0
    assert fingerprint.updates and fingerprint == recorded("cpu")[0]
