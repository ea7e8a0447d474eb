"""A small training task, and its result in one plain PyTorch process. Imports nothing from ProcGuard."""

from __future__ import annotations

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

WIDTH = 7  # odd, so that shards are uneven
SAMPLES = 50
MAX_NORM = 0.8


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.down = nn.Linear(WIDTH, 6), nn.Linear(6, WIDTH)

    def forward(self, x):
        return x + self.down(self.up(x).tanh())


class Net(nn.Module):
    def __init__(self, seed=0, checkpointing="none"):
        super().__init__()
        torch.manual_seed(seed)
        self.blocks = nn.ModuleList([Block(), Block()])
        self.head = nn.Linear(WIDTH, 1)  # one weight row, so the second rank's shard is empty
        self.checkpointing = checkpointing

    def forward(self, x):
        x = x.to(self.head.weight.dtype)
        if self.checkpointing == "reentrant":
            x.requires_grad_()
        for layer in (*self.blocks, self.head):
            if self.checkpointing == "none":
                x = layer(x)
            else:
                x = checkpoint(layer, x, use_reentrant=self.checkpointing == "reentrant")
        return x


class TunedNet(nn.Module):
    """Two frozen layers of 4 MiB each, between two small trained ones."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.blocks = nn.ModuleList([nn.Linear(1024, 1024).requires_grad_(False) for _ in range(2)])
        self.stem, self.head = nn.Linear(WIDTH, 1024), nn.Linear(1024, 2)

    def forward(self, x):
        x = self.stem(x)
        for block in self.blocks:
            x = block(x).tanh()
        return self.head(x) / 10


def loss_of(model, indices):
    inputs = torch.randn(SAMPLES, WIDTH, generator=torch.Generator().manual_seed(1))[indices]
    return (model(inputs).float() - inputs[:, :1].sin()).square().mean()


def optimizer_of(model):
    """Return an SGD optimizer and its scheduler. Adam would hide a wrongly scaled gradient."""
    sgd = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.8, weight_decay=0.01)
    return sgd, torch.optim.lr_scheduler.ExponentialLR(sgd, 0.97)


def train(steps):
    """Return the weights and gradient norms after one step for each list of sample indices."""
    model, norms = Net(), []
    optimizer, scheduler = optimizer_of(model)
    for indices in steps:
        optimizer.zero_grad()
        loss_of(model, indices).backward()
        norms.append(float(nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)))
        optimizer.step()
        scheduler.step()
    return torch.cat([each.detach().flatten() for each in model.parameters()]), norms


def complex_model():
    """Return a model with a complex and a real parameter, and its optimizer."""
    model = nn.ParameterList([torch.tensor([1 + 2j, -1j, 0.5]), torch.ones(2)])
    return model, torch.optim.SGD(model.parameters(), 0.05, momentum=0.5)


def complex_loss(model, sample, conjugates):
    weight = model[0].conj() if conjugates else model[0]
    return (weight * (sample + 1j) - model[1].sum()).abs().mean()


def token_losses(model, indices):
    """Return one loss per token. Sample i has 1 + i % 4 tokens, and its input passes through dropout."""
    inputs = torch.randn(SAMPLES, WIDTH, generator=torch.Generator().manual_seed(1))[indices]
    errors = model(nn.functional.dropout(inputs, 0.3)) - inputs[:, :4].sin()
    return errors.square()[torch.arange(4) <= torch.as_tensor(indices)[:, None] % 4]


def train_on_tokens(steps, batch_size):
    """Like ``train``, but seed each micro-batch with its index. Return the weights and the losses."""
    model, losses, number = Net(), [], 0
    optimizer, scheduler = optimizer_of(model)
    for indices in steps:
        optimizer.zero_grad()
        terms = []
        for batch in torch.tensor(indices).split(batch_size):
            torch.manual_seed(number)
            terms.append(token_losses(model, batch))
            number += 1
        loss = torch.cat(terms).mean()
        loss.backward()
        losses.append(loss.item())
        nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
        optimizer.step()
        scheduler.step()
    return torch.cat([each.detach().flatten() for each in model.parameters()]), losses
