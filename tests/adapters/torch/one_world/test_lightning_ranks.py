"""A Lightning script that is not set up for the launched ranks trains one model on them, as DDP does."""

from __future__ import annotations

import json

import pytest

pytest.importorskip("lightning")

from tests.adapters.torch.one_world.worlds import World, serving

pytestmark = pytest.mark.integration
SCRIPT = """
import json, os, sys
import lightning, torch
from tests.adapters.torch.one_world import common

class Model(lightning.LightningModule):
    def training_step(self, batch):
        return self.layer(batch).square().mean()

    def test_step(self, batch):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

common.begin()
model, loader = Model(), torch.utils.data.DataLoader(torch.randn(24, 4), 2, shuffle=True)
model.layer = torch.nn.Linear(4, 4)
if common.rank() == 0:
    with torch.random.fork_rng():
        lightning.Trainer(accelerator="cpu", devices=1, barebones=True).test(model, loader)
options = json.loads(os.environ["OPTIONS"])
trainer = lightning.Trainer(accelerator="cpu", max_epochs=1, barebones=True, **options)
trainer.fit(model, loader)
common.write_result(model, steps=trainer.global_step)
trainer.strategy.barrier()
"""


def test_default_devices_and_one_device_give_the_result_of_ddp(job):
    with serving("lightning.pytorch") as server:
        world = World(job, server, "lightning", "")
        world.script = job.write("train.py", SCRIPT)
        expected = world.result("plain", 3, OPTIONS=json.dumps({"devices": 3}))
        assert expected[0]["steps"] == 4
        for number, options in enumerate([{}, {"devices": 1}, {"strategy": "ddp"}]):
            assert world.result(f"job{number}", 3, OPTIONS=json.dumps(options), OBSERVE="run") == expected
