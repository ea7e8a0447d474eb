"""An ordinary Transformers script."""

# ruff: noqa: E402

from __future__ import annotations

import gc
import multiprocessing

gc.disable()  # collections would take a large share of the time of the imports

from transformers import Trainer, TrainerCallback, TrainingArguments

from tests.adapters.torch.one_world.scenarios import common
from tests.harness.devices import ON_GPU, select_device

multiprocessing.set_start_method("fork", force=True)  # any other method would run this script again


def read_status():
    return trainer.manager.checkpoint_status()


class Hooks(TrainerCallback):
    def on_epoch_begin(self, args, state, control, **_):
        model.begin_epoch()

    def on_step_begin(self, args, state, control, **_):
        fault.step_begins(state.global_step, read_status)


select_device()
common.seed()
model, fault = common.Network(), common.Fault()
arguments = TrainingArguments(
    "output",
    use_cpu=not ON_GPU,
    num_train_epochs=common.EPOCHS,
    per_device_train_batch_size=common.BATCH,
    gradient_accumulation_steps=common.ACCUMULATION,
    dataloader_num_workers=2,
    learning_rate=0.01,
    eval_strategy="steps",
    eval_steps=5,
    save_strategy="no",
    ddp_find_unused_parameters=False,
    report_to=[],
    disable_tqdm=True,
)
trainer = Trainer(
    model, arguments, train_dataset=common.Augmented(), eval_dataset=common.Augmented(24), callbacks=[Hooks]
)
trainer.accelerator.scaler = scaler = common.loss_scaler()  # fp16=True creates one only on a GPU
loss = trainer.train().training_loss
scores = [each["eval_loss"] for each in trainer.state.log_history if "eval_loss" in each]
common.write_result(model, scale=scaler.get_scale(), loss=loss, scores=scores)
