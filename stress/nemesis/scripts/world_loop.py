"""A DDP or FSDP2 loop with a ``Checkpointer`` that has default settings, for ``--one-world``."""

from __future__ import annotations

import sys
from contextlib import nullcontext
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from stress.nemesis import problem
from stress.nemesis.one_world import training
from stress.nemesis.plan import Feature
from stress.nemesis.worker import Worker

SHORT_TIMEOUT = timedelta(seconds=30)


def main(worker: Worker) -> None:
    """Train to the last step. The reference's plan has no ``Checkpointer``."""
    dist.init_process_group("gloo")
    worker.inject_ordered_fault("load")
    module, dataset = training.build(worker)
    if worker.plan.layout.fsdp:
        from torch.distributed.fsdp import fully_shard  # slow to import

        model = fully_shard(module, mesh=dist.device_mesh.init_device_mesh("cpu", (worker.world_size,)))
    else:
        model = torch.nn.parallel.DistributedDataParallel(module)
    optimizer, scheduler = problem.optimize(model)
    checkpointer = None
    if Feature.CHECKPOINTER in worker.plan.features:
        from procguard.adapters.torch import Checkpointer

        options: dict[str, Any] = (
            {"timeout": SHORT_TIMEOUT} if Feature.SHORT_TIMEOUT in worker.plan.features else {}
        )
        checkpointer = Checkpointer(None, model, optimizer, {"scheduler": scheduler}, **options)
    with checkpointer or nullcontext():
        step = checkpointer.step if checkpointer else 0
        while step < worker.last_step():
            rows = [dataset[index] for index in torch.randint(len(dataset), [problem.BATCH]).tolist()]
            optimizer.zero_grad()
            action = worker.inject_ordered_fault("compute", step)
            loss = model(**torch.utils.data.default_collate(rows))["loss"]
            (loss * torch.nan if action == "nan" else loss).backward()
            optimizer.step()
            scheduler.step()
            step += 1
            # Rounding usually hides the last bit of a gradient from the weights, so log the gradients too.
            training.commit(worker, step, module, [each.grad for each in module.parameters()])
            if checkpointer:
                checkpointer.end_step()
    worker.log("final", step, weights=worker.weights(module))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Worker(sys.argv[1]))
