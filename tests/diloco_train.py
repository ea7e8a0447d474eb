"""One of two replicas that train with torchft's ``DiLoCo``, on the Manager that ``LIBRARY`` names.

Replica 1 kills itself between two synchronizations. Replica 0 waits there until it has restarted, so that the
result does not depend on how quickly a library detects the failure.
"""

from __future__ import annotations

import hashlib
import json
import os
import signal
from datetime import timedelta
from pathlib import Path

import torch
import torchft
from torch import nn
from torch.distributed import TCPStore
from torchft.local_sgd import DiLoCo

import procguard.adapters.torch
from tests.harness.waiting import LONG_DEADLINE_S, until

REPLICA = int(os.environ["REPLICA_GROUP_ID"])
IS_RESTART = "IS_RESTART" in os.environ
SYNC_EVERY = 4
KILL_AT_STEP = 3
STEPS = 8
TIMEOUT = timedelta(seconds=LONG_DEADLINE_S)

torch.set_num_threads(1)
torch.manual_seed(REPLICA)  # the first quorum must make the weights equal
model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1))
inner = torch.optim.AdamW(model.parameters(), 0.01)
options = json.loads(os.environ["DILOCO"])
fragments = [model[0], model[2]] if "fragment_sync_delay" in options else [model]
outer = [torch.optim.SGD(part.parameters(), 0.7, momentum=0.9, nesterov=True) for part in fragments]


def load(state):
    model.load_state_dict(state["model"])
    inner.load_state_dict(state["inner"])


library = torchft if os.environ["LIBRARY"] == "torchft" else procguard.adapters.torch
store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
manager = library.Manager(
    pg=library.ProcessGroupGloo(timeout=TIMEOUT),
    load_state_dict=load,
    state_dict=lambda: {"model": model.state_dict(), "inner": inner.state_dict()},
    min_replica_size=2,
    use_async_quorum=False,
    timeout=TIMEOUT,
    quorum_timeout=TIMEOUT,
    rank=0,
    world_size=1,
    store_addr="127.0.0.1",
    store_port=store.port,
    hostname="127.0.0.1",
    lighthouse_addr=os.environ["LIGHTHOUSE"],
    replica_id=f"replica{REPLICA}",
)
if IS_RESTART:
    Path("restarted").touch()
with DiLoCo(manager, fragments, inner, outer, SYNC_EVERY, **options):
    batches = torch.Generator().manual_seed(REPLICA)
    updates = 0
    while manager.current_step() < STEPS:
        if manager.current_step() == KILL_AT_STEP and not IS_RESTART:
            Path(f"waiting-{REPLICA}").touch()
            if REPLICA == 1:
                until(Path("waiting-0").exists, "the peer's commit", LONG_DEADLINE_S)
                os.kill(os.getpid(), signal.SIGKILL)
            until(Path("restarted").exists, "the peer's restart", LONG_DEADLINE_S)
        inputs = torch.randn(16, 8, generator=batches)
        inner.zero_grad()
        (model(inputs) - inputs.sum(1, keepdim=True)).square().mean().backward()
        inner.step()
        updates += 1
        if library is torchft and len(fragments) > 1 and updates % 2:
            # torchft would let the next update change the weights while a peer still downloads them.
            manager.allreduce(torch.zeros(1)).wait()
weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
print(json.dumps({"event": "ended", "weights": hashlib.sha256(weights).hexdigest()}), flush=True)
manager.shutdown()
