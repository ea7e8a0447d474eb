"""One of two replicas that train a state pattern with ``prepare()``. Replica 1 is killed, and then heals.

Both replicas have the same batches and seeds, so their average is the gradient of one plain process.
"""

from __future__ import annotations

import json
import os
import random
import signal
import sys
from pathlib import Path

import numpy as np
import torch

from procguard.adapters.torch import prepare
from tests.adapters.torch.one_world import patterns
from tests.harness.waiting import until

STEPS = 10
KILL_AT_STEP = 6


IN_STATE_DICT = (
    *(patterns.ConvertedTensors, patterns.ChangingBuffers, patterns.Pruned, patterns.PrunedPermanently),
    *(patterns.Unfrozen, patterns.GlobalRng),
)


def options_for(pattern):
    """The patterns in a model's tensors need no option."""
    return {} if pattern in IN_STATE_DICT else {"restore_attributes": True}


def compute_gradients(model, optimizer, step):
    random.seed(step)
    np.random.seed(step)
    torch.manual_seed(step)
    optimizer.zero_grad()
    model(torch.arange(4.0).add(step).sin(), torch.ones(1))["loss"].backward()


def weights_of(model):
    return [[name, str(tensor.dtype), tensor.tolist()] for name, tensor in model.state_dict().items()]


def train_plainly(pattern):
    model = pattern()
    optimizer = model.optimizer()
    for step in range(STEPS):
        compute_gradients(model, optimizer, step)
        optimizer.step()
        model.after_step(step + 1)
    return weights_of(model)


def main(name, role):
    module = getattr(patterns, name)()
    manager, model, optimizer, _ = prepare(
        module, module.optimizer(), None, min_replica_size=2, **options_for(type(module))
    )
    for step in manager.steps(STEPS):
        compute_gradients(model, optimizer, step)
        if optimizer.step():
            module.after_step(step + 1)
            if step + 1 == KILL_AT_STEP:
                Path(role).touch()
                if role == "victim":
                    until(Path("survivor").exists, "the peer's commit")
                    os.kill(os.getpid(), signal.SIGKILL)
                until(Path("restarted").exists, "the peer's restart")
    manager.shutdown()
    print(json.dumps({"event": "ended", "weights": weights_of(module)}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
