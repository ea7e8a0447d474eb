"""Trains with the quantization of bitsandbytes or torchao that the arguments name."""

from __future__ import annotations

import hashlib
import json
import os
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import bitsandbytes
import torch
import torch.distributed as dist
import torchao.optim
from torch import nn
from torch.distributed.fsdp import fully_shard
from torchao.prototype.quantized_training import int8_weight_only_quantized_training
from torchao.quantization import Int8WeightOnlyConfig, quantize_

from procguard.adapters.torch import Checkpointer

FEATURES, WIDTH, STEPS = sys.argv[1:], 192, 8
OPTIMIZERS = {
    "8-bit": torchao.optim.AdamW8bit,
    "4-bit": torchao.optim.AdamW4bit,
    "fp8": torchao.optim.AdamWFp8,
}
OPTIMIZERS |= {"trained-int8": torchao.optim._AdamW, "bnb-8-bit": bitsandbytes.optim.AdamW8bit}

dist.init_process_group("gloo")
rank, has_failed = dist.get_rank(), Path("KILL").exists()
torch.manual_seed(has_failed)  # the restarted script quantizes other weights, so a resume must load them all
base = nn.Sequential(nn.Linear(WIDTH, WIDTH, bias=False))
if "nf4" in FEATURES:
    base = bitsandbytes.nn.Linear4bit(WIDTH, WIDTH, bias=False, quant_type="nf4").to("cpu")
elif "llm-int8" in FEATURES:
    base = bitsandbytes.nn.Linear8bitLt(WIDTH, WIDTH, bias=False, has_fp16_weights=False).to("cpu")
elif "int8" in FEATURES:
    quantize_(base.requires_grad_(False), Int8WeightOnlyConfig())
elif "trained-int8" in FEATURES:
    quantize_(base, int8_weight_only_quantized_training())
model = nn.Sequential(base, nn.Dropout(0.1), nn.Linear(WIDTH, WIDTH))
if "fsdp" in FEATURES:
    fully_shard(model)
elif "ddp" in FEATURES:
    model = nn.parallel.DistributedDataParallel(model)
kind = next((OPTIMIZERS[each] for each in FEATURES if each in OPTIMIZERS), torch.optim.AdamW)
optimizer = kind([each for each in model.parameters() if each.requires_grad], lr=0.01)
if "evaluated" in FEATURES:
    with torch.no_grad():
        model(torch.eye(WIDTH))
torch.manual_seed(rank)
with ExitStack() as stack:
    checkpointer = None
    if "PLAIN" not in os.environ:
        saved = {"model": model, "optimizer": optimizer}
        arguments = {"state": saved} if "declared" in FEATURES else saved
        checkpointer = Checkpointer("run", **arguments, checkpoint_every=3, snapshot_buffers=0)
        stack.enter_context(checkpointer)
    for step in range(checkpointer.step if checkpointer else 0, STEPS):
        if step == 5 and os.environ.get("FAULTS") and rank == dist.get_world_size() - 1:
            Path("KILL").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        model(torch.randn(4, WIDTH)).square().mean().backward()
        optimizer.step()
        if checkpointer:
            checkpointer.end_step()
outputs = model(torch.eye(WIDTH)).detach().numpy()
Path(f"result-{rank}.json").write_text(json.dumps(hashlib.sha1(outputs.tobytes()).hexdigest()))
dist.barrier()
