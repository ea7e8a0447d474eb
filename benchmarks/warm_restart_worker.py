"""The training script of ``benchmarks.warm_restart``. It uses only PyTorch and Transformers."""

from __future__ import annotations

import hashlib
import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from transformers import GPT2Config, GPT2LMHeadModel

CHECKPOINT = Path("checkpoint.pt")
VOCABULARY = 512


def main(steps: int, kills: int, steps_per_attempt: int) -> None:
    attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    store, rank, ranks = next(dist.rendezvous("env://"))
    store = dist.PrefixStore(str(attempt), store)  # torchrun keeps its store across restarts
    dist.init_process_group("gloo", store=store, rank=rank, world_size=ranks)

    def write(kind: str, **fields: Any) -> None:
        if rank == 1:
            with open("journal.jsonl", "a", encoding="utf-8") as file:
                print(
                    json.dumps({"kind": kind, "attempt": attempt, "at": time.monotonic(), **fields}),
                    file=file,
                )

    torch.manual_seed(0)
    size = {"vocab_size": VOCABULARY, "n_positions": 32, "n_embd": 64, "n_layer": 2, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(**size, bos_token_id=0, eos_token_id=0))
    optimizer = torch.optim.AdamW(model.parameters())
    first = 0
    if CHECKPOINT.exists():
        first, weights, moments = torch.load(CHECKPOINT)
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
    ddp = torch.nn.parallel.DistributedDataParallel(model)
    for step in range(first, steps):
        torch.manual_seed(step * ranks + rank)
        batch = torch.randint(VOCABULARY, (4, 32))
        optimizer.zero_grad()
        ddp(batch, labels=batch).loss.backward()
        optimizer.step()
        write("step")
        if attempt < kills and step + 1 == first + steps_per_attempt:
            if rank == 0:
                torch.save((step + 1, model.state_dict(), optimizer.state_dict()), CHECKPOINT)
            dist.barrier()
            write("paused", pid=os.getpid())
            time.sleep(3600)
    content = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
    write("finished", weights=hashlib.sha256(content).hexdigest())
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
