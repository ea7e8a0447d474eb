"""A replica that trains with a plain loop, Lightning or Transformers and prints its progress.

It prints JSON lines with the samples and quorum of each attempted step. After each committed step, it prints
the step, the quorum, the total number of batches and a digest of the weights.

Environment variables: FOLDER (checkpoint directory), SEED (initial weights and sample order), STEPS (steps to
train), STEP_S (minimum step duration) and RESUME (checkpoint to resume from).
"""

from __future__ import annotations

import hashlib
import json
import os
import time
import warnings
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

SAMPLES, LENGTH, WORDS = 500, 12, 32
BATCH, PARTS = 5, 2
LEARNING_RATE, WARM_UP_STEPS = 1e-3, 50
CHECKPOINT_EVERY_STEPS = 100
LOSS_EVERY_BATCHES = 150
LOG_EVERY_STEPS = 7
FOLDER, RESUME = os.environ.get("FOLDER", ""), os.environ.get("RESUME")
SEED, STEPS = int(os.environ.get("SEED", "0")), int(os.environ.get("STEPS", "1000000"))
STEP_S = float(os.environ.get("STEP_S", "0"))


def emit(event: str, **facts: Any) -> None:
    """Print an event on its own line, in a single write so that other output cannot split it."""
    os.write(1, b"\n" + json.dumps({"event": event, **facts}).encode() + b"\n")


def digest(module: nn.Module) -> str:
    weights = b"".join(weight.detach().numpy().tobytes() for weight in module.parameters())
    return hashlib.sha256(weights).hexdigest()[:16]


class ArithmeticSequences(Dataset[Any]):
    """Arithmetic sequences, modulo the vocabulary size."""

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> dict[str, Any]:
        row = (index + torch.arange(LENGTH) * (index % 7 + 1)) % WORDS
        return {"index": index, "input_ids": row, "labels": row}


class Recurrent(nn.Module):
    """Predicts the next number."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(WORDS, 32)
        self.recurrent = nn.GRU(32, 64, batch_first=True)
        self.head = nn.Linear(64, WORDS)

    def forward(self, rows: Any) -> Any:
        """Return the loss."""
        outputs, _ = self.recurrent(self.embedding(rows[:, :-1]))
        return nn.functional.cross_entropy(self.head(outputs).transpose(1, 2), rows[:, 1:])


def report_attempt(manager: Any, indices: Any) -> None:
    quorum = manager._round.quorum.quorum_id.packed
    # A replica that is healing (loading state from a peer) contributes no samples.
    samples = [] if manager.batch_number() is None else indices.tolist()
    emit("try", step=manager.current_step(), quorum=quorum, samples=samples)


def report_commit(manager: Any, module: nn.Module, loss: Callable[[Any], Any]) -> None:
    state, facts = manager.state_dict(), {}
    batches = state["batches_committed"]
    if batches % LOSS_EVERY_BATCHES < manager.num_participants():
        everything = torch.stack(
            [row["input_ids"] for row in map(ArithmeticSequences().__getitem__, range(SAMPLES))]
        )
        module.eval()
        with torch.no_grad():
            facts["loss"] = loss(everything).item()
        module.train()
    emit(
        "step",
        step=state["step"],
        quorum=manager._state.progress.committed_in,  # state_dict() may hold the shuffle seed in its place
        batches=batches,
        weights=digest(module),
        **facts,
    )
    time.sleep(STEP_S)


def with_plain_loop() -> None:
    from procguard.adapters.torch import (
        DistributedDataParallel,
        ElasticLoader,
        Manager,
        Optimizer,
        ProcessGroupGloo,
    )

    model = Recurrent()
    adamw = torch.optim.AdamW(model.parameters(), LEARNING_RATE)
    schedule = torch.optim.lr_scheduler.LinearLR(adamw, 0.1, total_iters=WARM_UP_STEPS)
    parts = {"model": model, "adamw": adamw}

    def load(state: Any) -> None:
        for name, part in parts.items():
            part.load_state_dict(state[name])

    def save() -> Any:
        return {name: part.state_dict() for name, part in parts.items()}

    manager = Manager(pg=ProcessGroupGloo(), load_state_dict=load, state_dict=save, min_replica_size=1,
                      stop_signals=["SIGTERM"])  # fmt: skip
    if RESUME:
        saved = torch.load(RESUME)
        load(saved["training"])
        schedule.load_state_dict(saved["schedule"])
        manager.load_state_dict(saved["manager"])
    wrapped, optimizer = DistributedDataParallel(manager, model), Optimizer(manager, adamw, schedule)
    loader = ElasticLoader(
        manager,
        DataLoader(ArithmeticSequences(), BATCH, shuffle=True, num_workers=1),
        seed=SEED,
        batches_per_step=PARTS,
    )
    emit("begin", step=manager.current_step(), weights=digest(model))
    while manager.current_step() < STEPS and not manager.should_stop():
        for part in range(PARTS):
            rows = loader.take()
            if part == 0:
                optimizer.zero_grad()
            report_attempt(manager, rows["index"])
            with wrapped.no_sync() if part + 1 < PARTS else nullcontext():
                (wrapped(rows["input_ids"]) / PARTS).backward()
        if optimizer.step():
            report_commit(manager, model, model)
            step = manager.current_step()
            if step % CHECKPOINT_EVERY_STEPS == 0 and manager.participating_rank() == 0:
                state = {
                    "training": save(),
                    "schedule": schedule.state_dict(),
                    "manager": manager.state_dict(),
                }
                torch.save(state, new := Path(FOLDER, "new"))
                new.rename(Path(FOLDER, f"{step}.pt"))
    manager.shutdown()


def with_lightning() -> None:
    import lightning

    from procguard.adapters.lightning import ProcGuardStrategy

    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.model = Recurrent()

        def on_train_start(self) -> None:
            emit("begin", step=self.trainer.global_step, weights=digest(self))

        def training_step(self, batch: Any, batch_idx: int) -> Any:
            report_attempt(self.trainer.strategy.manager, batch["index"])
            loss = self.model(batch["input_ids"])
            self.log("loss", loss)
            return loss

        def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
            if (batch_idx + 1) % PARTS == 0:
                report_commit(self.trainer.strategy.manager, self, self.model)

        def configure_optimizers(self) -> Any:
            adamw = torch.optim.AdamW(self.parameters(), LEARNING_RATE)
            schedule = torch.optim.lr_scheduler.LinearLR(adamw, 0.1, total_iters=WARM_UP_STEPS)
            return {"optimizer": adamw, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}

    saving = lightning.pytorch.callbacks.ModelCheckpoint(
        FOLDER, every_n_train_steps=CHECKPOINT_EVERY_STEPS, save_top_k=-1
    )
    trainer = lightning.Trainer(
        strategy=ProcGuardStrategy(seed=SEED),
        accelerator="cpu",
        max_steps=STEPS,
        accumulate_grad_batches=PARTS,
        gradient_clip_val=1.0,
        logger=lightning.pytorch.loggers.CSVLogger(FOLDER, version="run"),
        log_every_n_steps=LOG_EVERY_STEPS,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[saving],
    )
    trainer.fit(
        Module(), DataLoader(ArithmeticSequences(), BATCH, shuffle=True, num_workers=1), ckpt_path=RESUME
    )


def with_transformers() -> None:
    from transformers import GPT2Config, GPT2LMHeadModel, TrainerCallback, TrainingArguments

    from procguard.adapters.transformers import ProcGuardTrainer

    class Trainer(ProcGuardTrainer):  # type: ignore[misc]
        def compute_loss(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
            report_attempt(self.manager, inputs.pop("index"))
            return super().compute_loss(model, inputs, *args, **kwargs)

    class Reporter(TrainerCallback):  # type: ignore[misc]
        def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            emit("begin", step=state.global_step, weights=digest(trainer.model))

        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            report_commit(trainer.manager, trainer.model, lambda rows: trainer.model(rows, labels=rows).loss)

    size = {"vocab_size": WORDS, "n_positions": LENGTH, "n_embd": 32, "n_layer": 2, "n_head": 2}
    arguments = TrainingArguments(
        FOLDER,
        max_steps=STEPS,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=PARTS,
        learning_rate=LEARNING_RATE,
        lr_scheduler_type="constant_with_warmup",
        warmup_steps=WARM_UP_STEPS,
        save_steps=CHECKPOINT_EVERY_STEPS,
        dataloader_num_workers=1,
        remove_unused_columns=False,
        use_cpu=True,
        seed=SEED,
        report_to=[],
        logging_steps=LOG_EVERY_STEPS,
        disable_tqdm=True,
    )
    model = GPT2LMHeadModel(GPT2Config(**size, bos_token_id=0, eos_token_id=0))
    stopping = {"stop_signals": ["SIGTERM"]}
    trainer = Trainer(
        model, arguments, train_dataset=ArithmeticSequences(), callbacks=[Reporter()], manager=stopping
    )
    trainer.train(resume_from_checkpoint=RESUME)


TRAININGS = {"loop": with_plain_loop, "lightning": with_lightning, "transformers": with_transformers}


def main(framework: str) -> None:
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    torch.manual_seed(SEED)
    # PyTorch's workers outlive a killed process if a fork server has started them, and no launcher runs here.
    torch.multiprocessing.set_start_method("fork", force=True)
    TRAININGS[framework]()
