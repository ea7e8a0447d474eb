"""The newest release saved a ``frozendict`` as an object, to which its checkpoints refer by path."""

from __future__ import annotations

import sys

import pytest

from tests.compatibility.release import NEWEST

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(sys.version_info < (3, 15), reason="frozendict is new in Python 3.15"),
]

SCRIPT = """
import torch
from procguard.adapters.torch import Checkpointer

class Meter:
    count = 0

class Settings(frozendict):
    pass

model = torch.nn.Linear(2, 2)
model.phases = [frozendict(milestones=[1]), frozendict(milestones=[2])]
model.phase = model.phases[0]
model.table = frozendict(meter=Meter())
model.meter = model.table["meter"]
model.best = None
model.settings = Settings(scale=1)
model.settings.uses = 0
with Checkpointer("checkpoints", model, torch.optim.SGD(model.parameters())) as checkpointer:
    print(f"references {model.phase is model.phases[1]} {model.best is model.meter}")
    print(f"counts {model.meter.count} {model.settings.uses}")
    model.phase = model.phases[1]
    model.best = model.meter
    model.meter.count += 1
    model.settings.uses += 1
    checkpointer.end_step()
"""


def test_references_to_a_frozendict_and_to_its_items_survive_an_upgrade(start, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    start(NEWEST, "train.py").finish()
    for steps in (1, 2):
        resumed = start("current", "train.py")
        resumed.expect("references True True")
        resumed.expect(f"counts {steps} {steps}")
        resumed.finish()
