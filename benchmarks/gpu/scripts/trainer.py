"""An ordinary Transformers script. Under the peers, it saves and resumes the Trainer's own checkpoints."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from benchmarks.gpu import timeline
from benchmarks.gpu.plan import PROCGUARD, Plan


def main(plan: Plan) -> None:
    timeline.record(".", timeline.START)
    import torch
    from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments

    from benchmarks.gpu.scripts.probe import Probe

    probe = Probe(plan)

    class Control(TrainerCallback):  # type: ignore[misc]
        def on_step_begin(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
            snapshot_step = None
            if plan.peer == PROCGUARD:
                status = trainer.manager.checkpoint_status()
                snapshot_step = (status and status.snapshot_step) or 0
            probe.before_step(state.global_step, snapshot_step)

        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            probe.after_step(state.global_step)
            if state.global_step in plan.save_after:
                control.should_save = True

    workload = plan.workload
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_pretrained(plan.model, dtype=torch.float32)
    tokens = torch.randint(workload.vocabulary, (plan.steps * workload.rows, workload.tokens))
    arguments = TrainingArguments(
        "output",
        max_steps=plan.steps,
        per_device_train_batch_size=workload.rows,
        learning_rate=1e-4,
        bf16=True,
        use_cpu=workload.device == "cpu",
        torch_compile_backend=workload.compiler if plan.is_compiled else None,
        ddp_find_unused_parameters=False,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    rows = [{"input_ids": row, "labels": row} for row in tokens]
    trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[Control()])
    probe.set_up()
    trainer.train(resume_from_checkpoint=any(Path("output").glob("checkpoint-*")) or None)


if __name__ == "__main__":
    main(Plan.decode(sys.argv[1]))
