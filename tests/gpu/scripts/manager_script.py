"""A ``Manager`` loop for a standalone lighthouse. The victim fails while the others are in an all-reduce.

Each replica contributes a gradient that is 1 in its own row and 0 elsewhere, so a sum shows who took part.
"""

# ruff: noqa: E402

from __future__ import annotations

import os
import time

from tests.gpu.scripts.this_worker import DIRECTORY, PLAN, REPLICA, WORKER, record, record_start

record_start()

import torch

from benchmarks.gpu import timeline
from procguard.adapters.torch import Manager, ProcessGroupGloo, ProcessGroupNCCL
from tests.gpu.plan import DISCARDED
from tests.gpu.scripts import injection, instruments
from tests.harness.devices import DEVICE, ON_GPU
from tests.harness.waiting import until

REPLICAS = int(os.environ["NUM_REPLICA_GROUPS"])
COLUMNS = 16 if PLAN.is_tiny else 1 << 20
FULL_STEPS = 10
"""The job ends after this many steps in which all replicas took part. The fault comes halfway."""
ENTER_COLLECTIVE_S = 0.5
PARTIAL_STEP_S = 0.1


def load_state(saved):
    weights.copy_(saved["weights"])
    progress.update(saved["progress"])


def inject_if_due():
    if (
        PLAN.victim == WORKER
        and progress["full steps"] == FULL_STEPS // 2
        and not injection.INJECTED.exists()
    ):
        time.sleep(ENTER_COLLECTIVE_S)
        injection.inject(step=manager.current_step() + 1)


instruments.set_up()
weights = torch.zeros(REPLICAS, COLUMNS, device=DEVICE)
progress = {"full steps": 0}
manager = Manager(
    pg=ProcessGroupNCCL() if ON_GPU else ProcessGroupGloo(),
    load_state_dict=load_state,
    state_dict=lambda: {"weights": weights, "progress": dict(progress)},
    min_replica_size=REPLICAS - 1,
    use_async_quorum=False,
)
while progress["full steps"] < FULL_STEPS:
    manager.start_quorum()
    inject_if_due()
    gradient = torch.zeros_like(weights)
    gradient[REPLICA] = 1
    manager.allreduce(gradient).wait()
    participants = manager.num_participants()
    total = gradient.mul(participants).round()
    rows = total.mean(dim=1).tolist()  # like loss.item(), this blocks until the collective ends or is aborted
    if not manager.should_commit():
        record(DISCARDED, step=manager.current_step() + 1)
        continue
    assert sorted(rows) == [0] * (REPLICAS - participants) + [1] * participants, (rows, participants)
    weights += total
    record(timeline.STEP, step=manager.current_step(), detail=str(participants))
    if participants == REPLICAS:
        progress["full steps"] += 1
    else:
        time.sleep(PARTIAL_STEP_S)
instruments.finish([weights])
# A departure would abort the last all-reduce of a replica that is slightly behind.
until(lambda: len(list(DIRECTORY.glob("result-*"))) == REPLICAS, "all replicas have finished", pause_s=0.1)
manager.shutdown()
