"""Trains a language model for three steps, and stores the live model's outputs after the second."""

from __future__ import annotations

import json
from pathlib import Path

import peft
import torch
import torch.distributed as dist
import transformers
from torch.distributed import fsdp
from torch.distributed.fsdp.wrap import ModuleWrapPolicy

from procguard import Checkpointer
from tests.adapters.torch.one_world import common
from tests.harness.waiting import until
from tests.interop.models import ADAPTERS, TOKENS, language_model, outputs_of

features = common.begin()
dist.init_process_group("gloo")
if common.rank() == 0:
    language_model(features).save_pretrained("base")
dist.barrier()
model = transformers.AutoModelForCausalLM.from_pretrained("base")
layers = model.base_model.layers
if "resized" in features:
    model.resize_token_embeddings(22, mean_resizing=False)
if "merged" in features:
    model = peft.get_peft_model(model, ADAPTERS["lora"]()).merge_and_unload().requires_grad_()
for method in features & ADAPTERS.keys():
    name = "mine" if "named" in features else "default"
    if "injected" in features:
        model.add_adapter(ADAPTERS[method]())
    else:
        model = peft.get_peft_model(model, ADAPTERS[method](), name)
        names = peft.get_peft_model_state_dict(
            model, adapter_name=name, save_embedding_layers="resized" in features
        )
        Path("names.json").write_text(json.dumps(sorted(names)))
    if "two" in features:
        model.add_adapter("other", ADAPTERS["dora"]())

stage = next((int(name[-1]) for name in features if name.startswith("zero")), None)
if "fsdp2" in features:
    for module in (*layers, model):
        fsdp.fully_shard(module)
elif "fsdp1" in features:
    model = fsdp.FullyShardedDataParallel(
        model,
        auto_wrap_policy=ModuleWrapPolicy([type(layers[0])]),
        device_id=torch.device("cpu"),
        use_orig_params="flat" not in features,
    )
elif "ddp" in features:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW([weight for weight in model.parameters() if weight.requires_grad], 0.05)
if stage:
    import deepspeed

    common.use_deepspeed_on_cpu()
    config = common.zero_config(stage) | {"train_micro_batch_size_per_gpu": 4}
    model, optimizer, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)

checkpointer = Checkpointer("run", model, None if stage else optimizer, keep_every=2)
for step in (1, 2, 3):
    batch = TOKENS.roll(common.rank())
    loss = model(input_ids=batch, labels=batch).loss
    if stage:
        model.backward(loss)
        model.step()
    else:
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    checkpointer.end_step()
    if step == 2:
        torch.save(outputs_of(model), f"outputs-{common.rank()}.pt")
        until(Path("run/step-000000002.dcp").exists, "the milestone")
checkpointer.close()
dist.destroy_process_group()
