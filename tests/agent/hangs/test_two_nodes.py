"""Root cause reports in real two-node jobs under ``procguard-run``, a torchrun replacement.

One rank crashes or hangs. The failure reports of both nodes must name that rank and its source line.
"""

from __future__ import annotations

import random
import re

import pytest

pytestmark = pytest.mark.slow

pytest.importorskip("torch")

SCRIPT = """\
import ctypes, sys, time
import torch, torch.distributed as dist
kind, culprit, bad_step, use_ddp = sys.argv[1], *map(int, sys.argv[2:])
if use_ddp:
    import torch._dynamo

def load_batch(fault):
    if fault == "sleep":
        time.sleep(1000)  # sleep
    if fault == "gil":
        while True: ctypes.PyDLL(None).sleep(1000)  # gil
    if fault == "raise":
        raise ValueError("corrupt sample")  # raise
    if fault == "segfault":
        ctypes.string_at(0)  # segfault
    if fault == "operation":
        dist.broadcast(torch.ones(4), 0)  # operation
    return torch.ones(4)

dist.init_process_group("gloo")
model = torch.nn.Linear(4, 1)
model = torch.nn.parallel.DistributedDataParallel(model) if use_ddp else model
for step in range(50):
    fault = kind if (dist.get_rank(), step) == (culprit, bad_step) else ""
    model(load_batch(fault)).sum().backward()
    size = {"larger": 4096, "smaller": 8}.get(fault, 512)
    dist.all_reduce(torch.ones(size))  # larger # smaller
"""
KINDS = ("sleep", "operation", "raise", "gil", "larger", "smaller", "segfault")


@pytest.mark.subset("4")
@pytest.mark.parametrize("seed", range(20))
def test_both_nodes_report_the_rank_and_source_line_of_an_injected_hang_or_crash(
    run, lighthouse_address, seed
):
    rng, kind = random.Random(seed), KINDS[seed % len(KINDS)]
    sizes = (2, 2) if seed >= 3 else (1, 2)
    culprit, step = rng.randrange(sum(sizes)), rng.randrange(3, 40)
    line = next(number for number, text in enumerate(SCRIPT.splitlines(), 1) if f"# {kind}" in text)
    options = (
        "--nnodes=2",
        f"--rdzv-endpoint={lighthouse_address}",
        f"--rdzv-id=seed{seed}",
        "--progress-timeout=3",
    )
    arguments = tuple(map(str, (kind, culprit, step, int(seed >= 14))))
    agents = [
        run(SCRIPT, *options, f"--node-rank={node}", f"--nproc-per-node={size}", arguments=arguments)
        for node, size in enumerate(sizes)
    ]
    for agent in agents:
        _, errors = agent.communicate()
        assert agent.returncode != 0
        found = re.search(
            r"[Rr]oot cause: (?:mismatched collectives: )?rank (\d+) .*?\(train.py:(\d+)\)", errors
        )
        assert found, errors
        assert (int(found[1]), int(found[2])) == (culprit, line), errors
        if kind == "raise":
            assert 'raise ValueError("corrupt sample")' in errors[found.end() :]
        if kind in ("sleep", "gil") and seed < 14:
            assert f"did not enter all_reduce #{step + 1};" in errors


def test_a_node_whose_workers_succeeded_also_reports_the_rank_that_failed_on_the_other_node(
    run, lighthouse_address
):
    program = """\
import os, sys, time
if os.environ["RANK"] == "1":
    time.sleep(1)
    sys.exit(3)
"""
    options = (
        "--nnodes=2",
        f"--rdzv-endpoint={lighthouse_address}",
        "--rdzv-id=succeeded",
        "--max-restarts=1",
    )
    for agent in [run(program, *options, f"--node-rank={node}") for node in range(2)]:
        _, errors = agent.communicate()
        assert len(re.findall(r"(procguard-run|cause): rank 1 .*\(train.py:4\)", errors)) == 2, errors
