"""A Transformers script that does not import ProcGuard, for ``--one-world``."""

from __future__ import annotations

import sys
from typing import Any

import torch.distributed as dist
from transformers import Trainer, TrainerCallback, TrainingArguments

from stress.nemesis import problem
from stress.nemesis.one_world import training
from stress.nemesis.worker import Worker


def main(worker: Worker) -> None:
    """Train to the last step."""
    model, dataset = training.build(worker)

    class Journal(TrainerCallback):  # type: ignore[misc]  # the base is untyped
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            control.should_training_stop = training.commit(worker, state.global_step, model)

    arguments = TrainingArguments(
        "output",
        max_steps=training.STEPS_MAX,
        learning_rate=3e-3,
        per_device_train_batch_size=problem.BATCH,
        gradient_accumulation_steps=2,
        dataloader_num_workers=1,
        ddp_find_unused_parameters=False,
        save_strategy="no",
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    output = Trainer(model, arguments, train_dataset=dataset, callbacks=[Journal()]).train()
    worker.log("final", output.global_step, weights=worker.weights(model))
    dist.barrier()


if __name__ == "__main__":
    main(Worker(sys.argv[1]))
