"""From Python 3.14 on, the loader workers of an unmodified script come from a fork server."""

from __future__ import annotations

import sys

import pytest

pytest.importorskip("lightning")
pytestmark = pytest.mark.integration

SCRIPT = """
import os, sys
import lightning, torch
from torch.utils.data import DataLoader

inherited = set()
os.register_at_fork(after_in_child=lambda: inherited.update(sys.modules))

class Samples:
    def __len__(self):
        return 2

    def __getitem__(self, index):
        imported = [name for name in sys.modules.keys() - inherited if name.startswith("procguard")]
        return torch.ones(2), " ".join(imported)

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch):
        inputs, (imported,) = batch
        print(f"the worker imported [{imported}]")
        return self.layer(inputs).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())

if __name__ == "__main__":
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=1, logger=False, enable_progress_bar=False)
    trainer.fit(Module(), DataLoader(Samples(), num_workers=1))
"""


@pytest.mark.release
@pytest.mark.skipif(sys.version_info < (3, 14), reason="the default start method is fork")
def test_a_worker_does_not_import_procguard_itself(job):
    """That would delay each epoch by most of a second."""
    output = job.launch(SCRIPT, "--auto-prepare", "--checkpoint-dir=checkpoints").finish()
    assert output.count("the worker imported []") == 2, output
