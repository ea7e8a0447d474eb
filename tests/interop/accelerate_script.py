"""An Accelerate loop that records its settings and weights. With a directory, it also saves."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

PREFIXES = ("ACCELERATE_", "FSDP_", "PARALLELISM_CONFIG_", "OMP_", "WORLD_SIZE", "RANK")
settings = {name: value for name, value in os.environ.items() if name.startswith(PREFIXES)}
if "settings" in sys.argv:
    Path(f"result-{os.environ['RANK']}.json").write_text(json.dumps(settings))
    sys.exit()

import torch  # noqa: E402
from accelerate import Accelerator, DistributedType, PartialState  # noqa: E402

from tests.adapters.torch.one_world import common  # noqa: E402

common.begin()
if "ACCELERATE_USE_DEEPSPEED" in os.environ:
    common.use_deepspeed_on_cpu()
    PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)  # it would need a GPU
accelerator = Accelerator()
if plugin := accelerator.state.deepspeed_plugin:
    plugin.deepspeed_config["zero_optimization"] |= {
        "reduce_bucket_size": 1000,
        "allgather_bucket_size": 1000,
    }
model = torch.nn.Linear(4, 4)
loader = torch.utils.data.DataLoader(torch.randn(48, 4), 2)
model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 0.1), loader)
epochs = range
if "PROCGUARD_CHECKPOINT_DIR" in os.environ:
    from procguard import Checkpointer

    epochs = Checkpointer(None, model, optimizer, loader=loader).epochs
for epoch in epochs(3):
    for batch in loader:
        common.inject(epoch)
        with accelerator.accumulate(model):
            accelerator.backward(model(batch.bfloat16()).square().mean())
            optimizer.step()
            optimizer.zero_grad()
common.write_result(
    model,
    precision=accelerator.mixed_precision,
    engine=type(model).__name__,
    accumulation=accelerator.gradient_accumulation_steps,
    settings=settings,
)
accelerator.end_training()
