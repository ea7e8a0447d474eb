"""Two trainings with the Transformers ``Trainer``. The second begins with a copy of the first's model."""

from __future__ import annotations

from copy import deepcopy

import transformers
from one_world_job import BATCH, EPOCHS, STEPS_PER_EPOCH, Network, adamw, observe, seed_all
from shared import Samples, begin_step, weights_of, write_result


def train(network, epochs, earlier_steps):
    class Steps(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            begin_step(earlier_steps + state.global_step + 1)

    arguments = transformers.TrainingArguments(
        "output",
        num_train_epochs=epochs,
        per_device_train_batch_size=BATCH,
        ddp_find_unused_parameters=False,
        save_strategy="no",
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(
        network, arguments, train_dataset=Samples(), callbacks=[Steps()], optimizers=(adamw(network), None)
    )
    return trainer.train().training_loss


observe()
seed_all(0)
first = Network()
first_loss = train(first, 1, earlier_steps=0)
second = deepcopy(first)
second_loss = train(second, EPOCHS - 1, earlier_steps=STEPS_PER_EPOCH)
write_result(first=weights_of(first), second=weights_of(second), losses=[first_loss, second_loss])
