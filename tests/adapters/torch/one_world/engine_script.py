"""A loop over DeepSpeed or FSDP1, with a ``Checkpointer`` if ``CHECKPOINTS`` names a directory."""

from __future__ import annotations

import os
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.fsdp.wrap import ModuleWrapPolicy

from tests.adapters.torch.one_world import common

features = common.begin()
dist.init_process_group("gloo")
model = common.Network()

if "fsdp1" in features:
    policy, original = ModuleWrapPolicy([torch.nn.Sequential]), "original" in features
    cpu = torch.device("cpu")
    engine = FullyShardedDataParallel(model, auto_wrap_policy=policy, device_id=cpu, use_orig_params=original)
    optimizer = torch.optim.AdamW(engine.parameters(), 0.01)
else:
    import deepspeed

    common.use_deepspeed_on_cpu()
    stage = next(int(each[-1]) for each in features if each.startswith("zero"))
    offload = {"offload_optimizer": {"device": "cpu"}} if "offload" in features else {}
    config = common.zero_config(stage, **offload) | {
        "train_micro_batch_size_per_gpu": 4,
        "gradient_clipping": 1.0,
        "bf16": {"enabled": "bf16" in features},
        "scheduler": {"type": "WarmupDecayLR", "params": {"warmup_max_lr": 0.01, "total_num_steps": 2000}},
        "zero_force_ds_cpu_optimizer": False,
        "zero_allow_untested_optimizer": True,
    }
    model.to(torch.bfloat16 if "bf16" in features else torch.float32).first.bias.requires_grad = False
    trained = torch.optim.AdamW(each for each in model.parameters() if each.requires_grad)
    engine, optimizer, *_ = deepspeed.initialize(model=model, optimizer=trained, config=config)


def batch():
    model.calls = 0.0
    return {"x": torch.randn(4, 4) + common.rank(), "labels": torch.randn(4)}


engine.eval()
with torch.no_grad():  # leaves gathered weights behind
    engine(**batch())
engine.train()
checkpointer = None
if directory := os.environ.get("CHECKPOINTS"):
    from procguard.adapters.torch import Checkpointer

    checkpointer = Checkpointer(directory, engine, optimizer, checkpoint_every=1)
with checkpointer or nullcontext():
    for step in range(checkpointer.step if checkpointer else 0, 12):
        common.inject(step + 1)
        if "fsdp1" in features:
            optimizer.zero_grad()
            engine(**batch())["loss"].backward()
            optimizer.step()
        else:
            engine.backward(engine(**batch())["loss"])
            engine.step()
        if checkpointer:
            checkpointer.end_step()
common.write_result(engine, steps=getattr(engine, "global_steps", None), rate=optimizer.param_groups[0]["lr"])
dist.barrier()
