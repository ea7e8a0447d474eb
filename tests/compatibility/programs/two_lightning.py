"""Two trainings with Lightning. The second begins with a copy of the first's model."""

from __future__ import annotations

from copy import deepcopy

import lightning
from one_world_job import BATCH, EPOCHS, STEPS_PER_EPOCH, Network, adamw, observe, seed_all
from shared import QUIET_LIGHTNING, Samples, begin_step, weights_of, write_result
from torch.utils.data import DataLoader


class Module(lightning.LightningModule):
    def __init__(self, network, earlier_steps):
        super().__init__()
        self.network = network
        self.earlier_steps = earlier_steps

    def training_step(self, batch):
        begin_step(self.earlier_steps + self.global_step + 1)
        return self.network(**batch)["loss"]

    def configure_optimizers(self):
        return adamw(self)


def train(network, epochs, earlier_steps):
    trainer = lightning.Trainer(max_epochs=epochs, logger=False, **QUIET_LIGHTNING)
    trainer.fit(Module(network, earlier_steps), DataLoader(Samples(), BATCH, shuffle=True))
    return trainer.global_step


observe()
seed_all(0)
first = Network()
first_steps = train(first, 1, earlier_steps=0)
second = deepcopy(first)
second_steps = train(second, EPOCHS - 1, earlier_steps=STEPS_PER_EPOCH)
write_result(first=weights_of(first), second=weights_of(second), steps=[first_steps, second_steps])
