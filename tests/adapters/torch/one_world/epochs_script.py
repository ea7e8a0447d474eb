"""An epoch loop over DDP, FSDP2 or DeepSpeed, with a ``Checkpointer`` if ``CHECKPOINTS`` is set."""

from __future__ import annotations

import os

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

from procguard.adapters.torch import Checkpointer
from tests.adapters.torch.one_world import common
from tests.adapters.torch.one_world.scenarios.common import Augmented

features = common.begin()
dist.init_process_group("gloo")
model = common.Network()
if "fsdp2" in features:
    torch.distributed.fsdp.fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
elif "ddp" in features:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
if "deepspeed" in features:
    import deepspeed

    common.use_deepspeed_on_cpu()
    config = common.zero_config(2) | {"train_micro_batch_size_per_gpu": 2, "gradient_accumulation_steps": 2}
    model, optimizer, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)

data, trained, saver = Augmented(48), [], None
loader = DataLoader(data, 2, sampler=DistributedSampler(data))
if directory := os.environ.get("CHECKPOINTS"):
    saver = Checkpointer(directory, model, optimizer, {"trained": trained}, loader=loader)
for epoch in saver.epochs(3) if saver else range(3):
    loader.sampler.set_epoch(epoch)
    for index, batch in enumerate(loader, saver.first_batch if saver else 0):
        trained.append(index)
        common.inject(len(trained))
        if "deepspeed" in features:
            model.backward(model(**batch)["loss"])
            model.step()
            continue
        model(**batch)["loss"].backward()
        if index % 2:
            optimizer.step()
            optimizer.zero_grad()
    with torch.no_grad():  # leaves gathered weights behind
        model(**batch)
    if epoch == 1:
        break
if "fsdp2" in features:
    model.reshard()  # the result is a hash of whatever this rank holds
common.write_result(model, trained=trained)
dist.barrier()
