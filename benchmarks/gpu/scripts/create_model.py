"""Saves a Llama with random weights, which the jobs then load as they would a pretrained one."""

from __future__ import annotations

import sys

from benchmarks.gpu.plan import Plan


def main(plan: Plan) -> None:
    import torch

    # Importing the Trainer and running a step bring their files into the page cache. Otherwise, the first
    # job would start more slowly than the others.
    from transformers import AutoModelForCausalLM, LlamaConfig, Trainer  # noqa: F401

    workload = plan.workload
    config = LlamaConfig(
        vocab_size=workload.vocabulary,
        hidden_size=workload.width,
        intermediate_size=workload.feed_forward,
        num_hidden_layers=workload.layers,
        num_attention_heads=workload.heads,
        num_key_value_heads=workload.key_value_heads,
        use_cache=False,
    )
    torch.manual_seed(0)
    with torch.device(workload.device):
        model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    model.save_pretrained(plan.model)
    tokens = torch.zeros((1, workload.tokens), dtype=torch.long, device=workload.device)
    model(tokens, labels=tokens).loss.backward()


if __name__ == "__main__":
    main(Plan.decode(sys.argv[1]))
