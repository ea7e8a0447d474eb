"""A script with a frozen layer that crashes once, and stops halfway in a job's first launch."""

from __future__ import annotations

import os
import signal
import sys
import time

import torch

STEPS, CRASH_STEP, STOP_STEP = 12, 3, 6


def build():
    torch.manual_seed(0)
    # Large enough for format 2, and constant, so that the stored checkpoints compress.
    frozen = torch.nn.Embedding.from_pretrained(torch.ones(70_000, 4))
    model = torch.nn.Sequential(frozen, torch.nn.Linear(4, 1))
    return model, torch.optim.Adam(model[1].parameters(), 0.1)


def train_step(model, optimizer, step):
    optimizer.zero_grad()
    (model(torch.tensor([step])) - step).square().mean().backward()
    optimizer.step()


def main(stops):
    from procguard.adapters.torch import prepare

    network, adam = build()
    manager, model, optimizer, _ = prepare(network, adam, None, snapshot_every=1, checkpoint_every=2)
    for step in manager.steps(STEPS):
        if stops and step == CRASH_STEP and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            os.kill(os.getpid(), signal.SIGKILL)
        if stops and step == STOP_STEP:
            manager.request_stop()
        if stops:
            time.sleep(0.5)  # fast steps would continue for a second after the request
        train_step(model, optimizer, step)
    manager.shutdown()
    print("weights", network[1].weight.tolist())


if __name__ == "__main__":
    main("--stop" in sys.argv)
