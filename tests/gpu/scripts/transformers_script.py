"""An unchanged Transformers script."""

# ruff: noqa: E402

from __future__ import annotations

from tests.gpu.scripts.this_worker import PLAN, record_start

record_start()

import torch
from transformers import (
    AutoModelForCausalLM,
    LlamaConfig,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)

if PLAN.has("lora"):
    from peft import LoraConfig, get_peft_model

from tests.gpu.plan import STEPS
from tests.gpu.scripts import instruments
from tests.gpu.scripts.networks import BATCH, LENGTH, WIDTH
from tests.harness.devices import DEVICE, ON_GPU, REAL_GPUS

VOCABULARY = 4 * WIDTH
SAMPLES = 400


class Probe(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        instruments.before_step(state.global_step + 1)

    def on_step_end(self, args, state, control, model, optimizer, **_):
        instruments.after_step(state.global_step, model, optimizer)


instruments.set_up()
set_seed(0)
config = LlamaConfig(
    vocab_size=VOCABULARY,
    hidden_size=WIDTH,
    intermediate_size=2 * WIDTH,
    num_hidden_layers=1 if PLAN.is_tiny else 2,
    num_attention_heads=8,
)
model = AutoModelForCausalLM.from_config(config)
if PLAN.has("lora"):
    model = get_peft_model(model, LoraConfig(r=16, lora_dropout=0.1, target_modules=["q_proj", "v_proj"]))
rows = [{"input_ids": row, "labels": row} for row in torch.randint(VOCABULARY, (SAMPLES, LENGTH))]
arguments = TrainingArguments(
    "output",
    max_steps=STEPS,
    per_device_train_batch_size=BATCH,
    learning_rate=1e-4,
    bf16=PLAN.has("bf16"),
    fp16=PLAN.has("fp16") and ON_GPU,
    torch_compile=PLAN.has("compile"),
    torch_compile_backend="eager" if PLAN.has("compile") and not REAL_GPUS else None,
    gradient_checkpointing=PLAN.has("recompute"),
    gradient_accumulation_steps=2 if PLAN.has("accumulate") else 1,
    dataloader_num_workers=2 if PLAN.has("loader") else 0,
    logging_steps=10,
    save_strategy="no",
    disable_tqdm=True,
    report_to=[],
    use_cpu=not ON_GPU,
)
trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[Probe()])
if PLAN.has("high-scale"):
    trainer.accelerator.scaler = torch.amp.GradScaler(DEVICE, init_scale=2.0**40)
instruments.before_loading()
trainer.train()
instruments.finish(model.state_dict().values())
