"""A Transformers model under the ``Trainer``. With the argument ``adapter``, only a LoRA adapter trains."""

from __future__ import annotations

import sys

import torch
import transformers
from one_world_job import BATCH, EPOCHS, RANKS, STEPS_PER_EPOCH, observe, seed_all
from shared import begin_step, weights_of, write_result

TOKENS = 8


class Steps(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        begin_step(state.global_step + 1)


observe()
seed_all(0)
sizes = {"hidden_size": 4, "intermediate_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1}
model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=TOKENS, **sizes))
if sys.argv[1:] == ["adapter"]:
    import peft

    model = peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="CAUSAL_LM"))
rows = torch.randint(TOKENS, (RANKS * STEPS_PER_EPOCH * BATCH, 6))
arguments = transformers.TrainingArguments(
    "output",
    num_train_epochs=EPOCHS,
    per_device_train_batch_size=BATCH,
    learning_rate=0.01,
    ddp_find_unused_parameters=False,
    save_strategy="no",
    use_cpu=True,
    report_to=[],
    disable_tqdm=True,
)
samples = [{"input_ids": row, "labels": row} for row in rows]
transformers.Trainer(model, arguments, train_dataset=samples, callbacks=[Steps()]).train()
write_result(weights=weights_of(model))
