"""Trains until NODES nodes have a standby, and then crashes: ``warm_script HABIT NODES``.

HABIT is what a warm worker does differently. The result is compared with an uninterrupted run.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

HABIT, NODES, IS_WARM = sys.argv[1], int(sys.argv[2]), "torch" in sys.modules
RANK, RESTARTS = int(os.environ["RANK"]), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
if HABIT == "variable" and RESTARTS:
    os.environ["PYTORCH_JIT"] = "0"

import psutil  # noqa: E402
import torch  # noqa: E402

from procguard.adapters.torch import Checkpointer  # noqa: E402


def build():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 4)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def train(model, optimizer, scale=1):
    optimizer.zero_grad()
    (scale * model(torch.randn(2, 4)).square().mean()).backward()
    optimizer.step()


def standbys():
    return sum("standby ready" in path.read_text() for path in Path().glob("logs/*/events.jsonl"))


torch.distributed.init_process_group("gloo")
model, optimizer = build()
with Checkpointer(None, model, optimizer, snapshot_every=1) as checkpointer:
    with open(f"starts-{RANK}", "a") as file:
        priority = [os.nice(0), Path("/proc/self/oom_score_adj").read_text()]
        print(json.dumps([IS_WARM, RESTARTS, checkpointer.step, priority]), file=file)
    torch.distributed.barrier()
    if IS_WARM and HABIT == "fails":
        raise RuntimeError("only when warm")
    if IS_WARM and HABIT == "hangs":
        time.sleep(3600)
    while IS_WARM and HABIT == "polls":
        time.sleep(1)
    for step in range(checkpointer.step, 6):
        train(model, optimizer, 2 if IS_WARM and HABIT == "differs" else 1)
        if step == 3 and not (RESTARTS or IS_WARM):
            while standbys() < NODES:
                time.sleep(0.1)
            torch.distributed.barrier()
            if HABIT == "lost":
                Path(f"launcher-of-{RANK}").write_text(f"{os.getppid()}\n")
                time.sleep(3600)
            os._exit(7)
        checkpointer.end_step()
if RANK == 0:
    Path("siblings").write_text(
        str([each.as_dict(["cmdline"]) for each in psutil.Process().parent().children()])
    )
reference = build()
for _ in range(6):
    train(*reference)
assert torch.equal(model.weight, reference[0].weight)
torch.distributed.destroy_process_group()
