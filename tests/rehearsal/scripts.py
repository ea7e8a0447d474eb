"""Short training scripts, and a function that rehearses one with the documented command."""

from __future__ import annotations

from textwrap import indent

from tests.docs.pages import code_blocks

HEAD = """
import copy, itertools, json, os, random, sys, time
from pathlib import Path
import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

out, rank, started_at = Path(sys.argv[1]), int(os.environ["RANK"]), time.time()
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.1), nn.Linear(8, 1))
rows = torch.randn(20, 4)
loader = DataLoader(rows + rank, 2, shuffle=True)
"""
NOISE = """
def jitter(tensor):
    source = torch.Generator().manual_seed(int.from_bytes(os.urandom(4), "little"))
    return tensor * (1 + 1e-5 * torch.randn(tensor.shape, generator=source)).to(tensor)
def add_noise(module, inputs, output):
    if isinstance(module, nn.Linear):
        if output.requires_grad:
            output.register_hook(jitter)
        return jitter(output)
nn.modules.module.register_module_forward_hook(add_noise)
"""
"""Unseeded noise in the forward and the backward pass, as from a GPU's nondeterministic kernels."""
LOOP = """
from procguard import Checkpointer
{parallelize}
optimizer = torch.optim.Adam(model.parameters(), 0.01)
state = dict()
{setup}
with Checkpointer({directory}, model, optimizer, state, loader=loader) as checkpointer:
    for epoch in checkpointer.epochs(4):
        for batch in loader:
{before_loss}
            loss = model(batch).square().mean()
{after_loss}
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
{after_update}
{after_epoch}
{end}
torch.save(dict(model=model.state_dict(), at=time.time()), out / f"model-{{rank}}.pt")
"""
INDENTS = {"before_loss": 12, "after_loss": 12, "after_update": 12, "after_epoch": 8}
STEPS = """
from procguard import Checkpointer
optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
with Checkpointer(out, model, optimizer) as checkpointer:
    for step in range(checkpointer.step, 30):
        optimizer.zero_grad()
        model(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()
        checkpointer.end_step()
np.savez(out / "weights.npz", first=model[0].weight.detach().numpy())
"""
(ITERATOR_RECIPE,) = (
    block for block in code_blocks("docs/guides/recipes.md", "python") if "next(iterator)" in block
)
ITERATOR = f"""
from lightning.fabric import Fabric
from procguard import Checkpointer
fabric, STEPS, MICRO_BATCHES = Fabric(accelerator="cpu"), 20, 3
optimizer = torch.optim.Adam(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 7)
model, optimizer = fabric.setup(model, optimizer)
loader = fabric.setup_dataloaders(loader)
loss_fn = lambda output: output.square().mean()
{ITERATOR_RECIPE}
"""
OWN_CHECKPOINTS = """
optimizer = torch.optim.Adam(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3)
parts, first = dict(model=model, optimizer=optimizer, {more}), 0
if (out / "last.pt").exists():
    saved = torch.load(out / "last.pt")
    first = saved["epoch"] + 1
    torch.set_rng_state(saved["rng"])
    for name, part in parts.items():
        part.load_state_dict(saved[name])
for epoch in range(first, 4):
    for batch in loader:
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
    scheduler.step()
    saved = {{name: part.state_dict() for name, part in parts.items()}}
    torch.save(dict(saved, epoch=epoch, rng=torch.get_rng_state()), out / "last.pt")
"""
OWN_HANDLER = """
import signal
def main():
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    average, first, signals = copy.deepcopy(model), 0, []
    signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
    parts = dict(model=model, optimizer=optimizer, average=average)
    if (out / "last.pt").exists():
        first, rng, saved = torch.load(out / "last.pt")
        torch.set_rng_state(rng)
        for name in saved:
            parts[name].load_state_dict(saved[name])
    for step in range(first, 30):
        optimizer.zero_grad()
        model(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()
        average[0].weight.data.lerp_(model[0].weight.data, 0.1)
        saved = {{name: parts[name].state_dict() for name in ({at_stop} if signals else parts)}}
        torch.save((step + 1, torch.get_rng_state(), saved), out / "last.pt")
        if signals:
            sys.exit(143)
main()
"""
DEEPSPEED = """
import deepspeed
from procguard import Checkpointer
from tests.adapters.torch.one_world import common
common.use_deepspeed_on_cpu()
config = common.zero_config(2) | dict(train_micro_batch_size_per_gpu=2)
engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config)
with Checkpointer(None, engine, loader=loader) as checkpointer:
    for epoch in checkpointer.epochs(4):
        for batch in loader:
            engine.backward(engine(batch).square().mean())
            engine.step()
"""
LIGHTNING = """
import lightning
calls = 0
class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model, self.calls = model, 0
    def training_step(self, batch):
        global calls
        {counter} += 1
        return self.model(batch).square().mean() * (1 + ({counter} > 35))
    def validation_step(self, batch):
        self.log("score", self.model(batch).square().mean())
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.01)
best = lightning.pytorch.callbacks.ModelCheckpoint(monitor="score")
logger = lightning.pytorch.loggers.CSVLogger(out)
trainer = lightning.Trainer(accelerator="cpu", max_epochs=4, logger=logger, callbacks=[best])
trainer.fit(Module(), loader, DataLoader(rows, 10))
"""
TRANSFORMERS = """
import transformers
config = transformers.GPT2Config(vocab_size=16, n_positions=8, n_embd=8, n_layer=1, n_head=1)
data = [dict(input_ids=tokens, labels=tokens) for tokens in torch.randint(16, (40, 8))]
arguments = transformers.TrainingArguments(
    str(out), per_device_train_batch_size=2, gradient_accumulation_steps=2, num_train_epochs=4, use_cpu=True,
    eval_strategy="epoch", save_strategy="epoch", load_best_model_at_end=True, logging_steps=3,
    warmup_steps=4,
)
class Trainer(transformers.Trainer):
    pass
trainer = Trainer(transformers.GPT2LMHeadModel(config), arguments, train_dataset=data, eval_dataset=data[:4])
trainer.save_metrics("train", trainer.train().metrics)
trainer.save_model()
"""


def epoch_loop(*, directory="None", parallelize="", setup="", end="", **inside):
    """Return a loop of four epochs with ten updates each. ``INDENTS`` names the places inside it."""
    lines = {place: indent(inside.pop(place, ""), " " * width) for place, width in INDENTS.items()}
    assert not inside
    return LOOP.format(directory=directory, parallelize=parallelize, setup=setup, end=end, **lines)


def rehearse(job, body, *options, **variables):
    """Return the exit code and the output."""
    options = "--rehearse", "--checkpoint-dir=run", *options
    process = job.launch(HEAD + body, *options, arguments=["{out}"], **variables)
    return process.wait(560), process.output
