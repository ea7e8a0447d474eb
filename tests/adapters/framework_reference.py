"""A tiny language model and its reference training loop, in one process and without ProcGuard."""

from __future__ import annotations

import torch
from transformers import LlamaConfig, LlamaForCausalLM

from tests.adapters.torch.reference import MAX_NORM, SAMPLES, optimizer_of


def language_model(seed=0):
    torch.manual_seed(seed)
    sizes = {"hidden_size": 8, "intermediate_size": 10, "num_hidden_layers": 1, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=SAMPLES + 1, initializer_range=0.3, **sizes))


def sentences(indices):
    """Return one sequence per index. Each starts with its index and has one to five labeled tokens."""
    first, position = torch.as_tensor(indices)[:, None], torch.arange(6)
    tokens = (first + position * position) % SAMPLES
    ignored = (position > 1 + first % 5) | (position == 0)  # Transformers 5.3 would count the first label
    return {"input_ids": tokens, "labels": tokens.masked_fill(ignored, -100)}


def train(steps, on_loss=lambda loss: None):
    """Train one step per list of sample indices, and return the final weights and the gradient norms."""
    model, norms = language_model(), []
    optimizer, scheduler = optimizer_of(model)
    for indices in steps:
        optimizer.zero_grad()
        loss = model(**sentences(indices)).loss
        on_loss(loss.item())
        loss.backward()
        norms.append(float(torch.nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)))
        optimizer.step()
        scheduler.step()
    return torch.cat([each.detach().flatten() for each in model.parameters()]), norms
