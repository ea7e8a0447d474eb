"""``python -m ... DIRECTORY RANK ADDRESS TIMEOUT``: one side of an all-reduce between two nodes.

It communicates with its agent through files. It writes ``port`` once it is ready, waits for the address of
rank 0 in ``start``, and writes ``status``. The timeout therefore does not include either side's startup.

``pairs`` runs it to find a bad network link. The status "failed" counts against the link, and "unknown"
counts against no node.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

from procguard.agent.checks.rules import Status
from procguard.system.cuda.threads import on_device
from procguard.system.files import replace_file
from procguard.system.network.addresses import GLOO_INTERFACES
from procguard.system.network.interfaces import interface_of, local_interfaces

ELEMENTS = 1 << 16
"""Enough for full-size packets, and too few to measure bandwidth."""
TICK_S = 0.1
LIFETIME_S = 600
"""The agent kills this process earlier, unless the agent itself is killed."""


def main(directory: Path, rank: int, address: str, timeout_s: float) -> None:
    if interface := interface_of(address, local_interfaces()):
        os.environ.setdefault(GLOO_INTERFACES, interface)
    has_nccl = torch.cuda.is_available() and dist.is_nccl_available()
    # Without this, PyTorch 2.15 and later would bind NCCL to the GPU that has the rank's number.
    os.environ["LOCAL_RANK"] = "0"
    values = torch.full((ELEMENTS,), rank + 1.0, device="cuda" if has_nccl else "cpu")
    server = None if rank else dist.TCPStore(address, 0, is_master=True, wait_for_workers=False)
    backend = "nccl" if has_nccl else "gloo"
    replace_file(directory / "port", f"{backend} {server.port if server else 0}".encode())
    while not (directory / "start").exists():
        time.sleep(TICK_S)
    host, port = (directory / "start").read_text(encoding="utf-8").split()
    results: list[Status] = []

    @on_device(values.device if has_nccl else None)
    def reduce() -> None:
        try:
            store = server or dist.TCPStore(host, int(port))
            dist.init_process_group(backend, store=store, rank=rank, world_size=2)
            dist.all_reduce(values)
            results.append("ok" if bool((values == 3).all()) else "failed")
        except RuntimeError as error:
            # NCCL passes on CUDA errors, such as a lack of memory, without a type of their own.
            results.append("unknown" if "cuda" in str(error).lower() else "failed")

    thread = threading.Thread(target=reduce, daemon=True)
    began_at = time.monotonic()
    thread.start()
    for _ in range(round(timeout_s / TICK_S)):
        thread.join(TICK_S)
    # Late ticks show that this process was starved or suspended, which says nothing about the network.
    is_blocked = thread.is_alive() and time.monotonic() - began_at < 1.5 * timeout_s
    fallback = "failed" if is_blocked else "unknown"
    status = results[0] if results else fallback
    replace_file(directory / "status", status.encode())
    time.sleep(LIFETIME_S)  # exiting could fail the other side


if __name__ == "__main__":
    signal.alarm(LIFETIME_S)
    main(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3], float(sys.argv[4]))
