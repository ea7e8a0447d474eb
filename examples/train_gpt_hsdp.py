"""Fine-tune GPT-2 with HSDP: sharded within each replica by FSDP2, averaged across replicas by ProcGuard.

Requires the ``transformers`` extra. To run two replicas of two ranks::

    procguard-run --replicas 2 --nproc-per-node 2 examples/train_gpt_hsdp.py

If you kill a rank, the other replica keeps training, and the restarted one heals from it. If you kill
everything, the same command resumes from the latest checkpoint. The script also runs under torchrun, with one
launcher per replica and PROCGUARD_LIGHTHOUSE and REPLICA_GROUP_ID set.
"""

from __future__ import annotations

import argparse
import os
import zlib
from datetime import timedelta
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader
from transformers import AutoTokenizer, GPT2LMHeadModel

from procguard.adapters.torch import Manager, prepare


def log(manager: Manager, text: str) -> None:
    if dist.get_rank() == 0:
        print(f"replica {manager.replica_id()} step {manager.current_step()}: {text}", flush=True)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="GPT-2 model name or directory")
    parser.add_argument("--text", type=Path, help="UTF-8 text file (default: Python's language reference)")
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--batch-size", type=int, default=2, help="sequences per rank")
    parser.add_argument("--length", type=int, default=64, help="tokens per sequence")
    parser.add_argument("--checkpoints", type=Path, default=Path("checkpoints"))
    parser.add_argument("--save-every", type=int, default=25, help="steps between checkpoints")
    parser.add_argument("--min-replicas", type=int, default=1)
    return parser.parse_args()


def connect_ranks() -> torch.device:
    """Create the process group of this replica and return this rank's device."""
    device = torch.device("cpu")
    if torch.cuda.is_available():
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
    # torchrun keeps its store across restarts. The prefix hides the addresses of the previous attempt.
    store, rank, ranks = next(dist.rendezvous("env://"))
    if os.environ.get("GROUP_WORLD_SIZE") == "1":  # each node counts restarts separately
        store = dist.PrefixStore(f"attempt-{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}", store)
    backend = "nccl" if device.type == "cuda" else "gloo"
    timeout = timedelta(minutes=30)  # longer than the Manager's
    dist.init_process_group(backend, store=store, rank=rank, world_size=ranks, timeout=timeout)
    return device


def main() -> None:
    args = parse_arguments()
    text = args.text.read_text(encoding="utf-8") if args.text else "\n".join(topics.values())
    tokens = AutoTokenizer.from_pretrained(args.model)(text, return_tensors="pt", verbose=False).input_ids[0]
    if len(tokens) < args.length:
        raise SystemExit(f"{args.text} has {len(tokens)} tokens; use a longer text or a smaller --length")
    batches = DataLoader(tokens.unfold(0, args.length, args.length), args.batch_size, shuffle=True)

    device = connect_ranks()
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    gpt = GPT2LMHeadModel.from_pretrained(args.model).train()
    for module in (*gpt.transformer.h, gpt):
        fully_shard(module, mesh=mesh)
    adamw = torch.optim.AdamW(gpt.parameters(), lr=1e-4)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(adamw, args.steps)

    manager, model, optimizer, loader = prepare(
        gpt,
        adamw,
        batches,
        scheduler,
        min_replica_size=args.min_replicas,
        checkpoint_dir=args.checkpoints,
        checkpoint_every=args.save_every,
    )
    log(manager, "resumed" if manager.current_step() else "started")

    while manager.current_step() < args.steps:
        batch = loader.take().to(device)
        if manager.has_healed():
            log(manager, "healed from a peer")
        loss = model(batch, labels=batch, use_cache=False).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        committed = optimizer.step()
        optimizer.zero_grad()
        if not committed:
            log(manager, "not committed; its samples will be used again")
            continue
        log(manager, f"loss {loss.item():.3f}, {manager.num_participants()} replicas")

    manager.shutdown()  # writes the final checkpoint
    checksum = 0
    for parameter in gpt.parameters():
        checksum = zlib.crc32(parameter.detach().full_tensor().float().cpu().numpy(), checksum)
    log(manager, f"finished, weights {checksum:08x}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
