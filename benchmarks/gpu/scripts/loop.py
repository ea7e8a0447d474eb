"""A plain training loop, with float32 weights, bfloat16 autocast and fused AdamW."""

from __future__ import annotations

import sys

from benchmarks.gpu import timeline
from benchmarks.gpu.plan import Plan


def main(plan: Plan) -> None:
    timeline.record(".", timeline.START)
    import torch
    import torch.distributed as dist
    from transformers import AutoModelForCausalLM

    from benchmarks.gpu.scripts.probe import Probe
    from benchmarks.gpu.scripts.savers import SAVERS

    workload = plan.workload
    device = workload.device
    torch.manual_seed(0)
    dist.init_process_group("nccl" if device == "cuda" else "gloo")
    # NCCL connects on first use, which would otherwise count as loading for a peer that communicates then.
    dist.all_reduce(torch.zeros(1, device=device))
    model = AutoModelForCausalLM.from_pretrained(plan.model, dtype=torch.float32).to(device).train()
    if plan.is_compiled:
        for layer in model.model.layers:
            layer.compile(backend=workload.compiler)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    batches = torch.randint(workload.vocabulary, (plan.steps, workload.rows, workload.tokens)).to(device)
    probe = Probe(plan)
    probe.set_up()

    saver = SAVERS[plan.peer](plan, model, optimizer)
    for finished in range(saver.resumed_step, plan.steps):
        probe.before_step(finished, saver.snapshot_step())
        tokens = batches[finished]
        optimizer.zero_grad()
        with torch.autocast(device, torch.bfloat16):
            loss = model(tokens, labels=tokens).loss
        loss.backward()
        optimizer.step()
        probe.after_step(finished + 1)
        saver.end_step(finished + 1)
    saver.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Plan.decode(sys.argv[1]))
