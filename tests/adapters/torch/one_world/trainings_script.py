"""Scripts with several trainings: ``trainings_script.py KIND``.

``KILLS`` lists the trainings, by their number, in which the last rank is killed once. The script runs without
ProcGuard unless it has ``CHECKPOINTS`` or ``--auto-prepare``.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Subset

RANK = int(os.environ["RANK"])
RANKS = int(os.environ["WORLD_SIZE"])
RATES = (0.03, 0.1, 0.0001, 0.15)
KILLED_STEP = 7


def after_step(training, step):
    with open(f"steps-{RANK}", "a") as file:
        print(training, step, file=file)
    marker = Path(f"killed-{training}")
    is_due = str(training) in os.environ.get("KILLS", "").split(",") and step == KILLED_STEP
    if is_due and RANK == RANKS - 1 and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def weights_of(model):
    return torch.nn.utils.parameters_to_vector(model.parameters()).tolist()


# --- Lightning ---


def new_module():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)

        def training_step(self, batch):
            loss = (self.layer(batch) - batch.sum(1, keepdim=True)).square().mean()
            self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), self.rate, momentum=0.1)

    torch.manual_seed(0)
    return Module()


def fit(number, module, rate, batch_size=4, after_epoch=lambda epoch, loss: None):
    import lightning

    class Hooks(lightning.Callback):
        def on_train_batch_end(self, trainer, *_):
            after_step(number, trainer.global_step)

        def on_train_epoch_end(self, trainer, _):
            after_epoch(trainer.current_epoch, trainer.callback_metrics["loss"].item())

    module.rate = rate
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=RANKS,
        strategy="ddp",
        max_epochs=3,
        callbacks=[Hooks()],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    rows = torch.randn(12 * RANKS, 4, generator=torch.Generator().manual_seed(1))
    trainer.fit(module, DataLoader(rows, batch_size))
    return trainer.callback_metrics["loss"].item()


def search(storage, pruner):
    """Each rank runs the same study. With a storage, the trial that is killed stays without a result."""
    import optuna

    def objective(trial):
        def report(epoch, loss):
            trial.report(loss, epoch)
            if trial.should_prune():
                raise optuna.TrialPruned

        return fit(trial.number + 1, new_module(), trial.suggest_float("rate", 0, 1), after_epoch=report)

    study = optuna.create_study(study_name="search", storage=storage, pruner=pruner, load_if_exists=True)
    for rate in RATES[len(study.trials) :]:
        study.enqueue_trial({"rate": rate})
        study.optimize(objective, n_trials=1)
    finished = [trial for trial in study.trials if trial.state.name in ("COMPLETE", "PRUNED")]
    return {
        trial.number + 1: [trial.state.name, trial.value, trial.intermediate_values] for trial in finished
    }


def pruning():
    from optuna.pruners import SuccessiveHalvingPruner

    results = search(None, SuccessiveHalvingPruner(min_resource=1, reduction_factor=2))
    assert [result[0] for result in results.values()] == ["COMPLETE", "COMPLETE", "PRUNED", "COMPLETE"]
    return results


def sqlite():
    from optuna.pruners import NopPruner

    return search(f"sqlite:///study-{RANK}.db", NopPruner())


def stages():
    module = new_module()
    return {
        number: [fit(number, module, rate), weights_of(module)] for number, rate in enumerate(RATES[:3], 1)
    }


def smaller_batch():
    def run_out_of_memory(epoch, loss):
        raise torch.OutOfMemoryError

    module = new_module()
    with suppress(torch.OutOfMemoryError):
        fit(1, module, 0.03, 4, run_out_of_memory)
    return {2: [fit(2, module, 0.03, 2), weights_of(module)], 3: fit(3, new_module(), 0.03, 2)}


# --- Transformers ---


class Regression(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x).squeeze(1) - labels).square().mean()}


def folds():
    """The folds share their output directory. The labels are noise, so an early epoch is the best."""
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Hooks(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            after_step(fold + 1, state.global_step)

    torch.manual_seed(0)
    rows = [{"x": torch.randn(64), "labels": torch.randn(())} for _ in range(18 * RANKS)]
    arguments = TrainingArguments(
        "output",
        per_device_train_batch_size=4,
        learning_rate=0.03,
        eval_strategy="epoch",
        save_strategy="epoch",
        save_total_limit=1,
        load_best_model_at_end=True,
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
    )
    results = {}
    for fold in range(3):
        model = Regression(64, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        data = Subset(rows, [index for index in range(len(rows)) if index % 3 != fold])
        trainer = Trainer(
            model, arguments, train_dataset=data, eval_dataset=rows[fold::3], callbacks=[Hooks()]
        )
        trainer.train()
        results[fold + 1] = [trainer.evaluate()["eval_loss"], weights_of(model)]
    return results


def found_batch_size():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Hooks(TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            attempts.append(state.max_steps)

        def on_step_end(self, args, state, control, **_):
            after_step(len(attempts), state.global_step)
            if (len(attempts), state.global_step) == (1, 3):
                raise RuntimeError("CUDA out of memory.")

    torch.manual_seed(0)
    attempts = []
    rows = [{"x": torch.randn(4), "labels": torch.randn(())} for _ in range(16 * RANKS)]
    arguments = TrainingArguments(
        "output", auto_find_batch_size=True, save_strategy="no", use_cpu=True, disable_tqdm=True, report_to=[]
    )
    model = Regression(4, 1)
    Trainer(model, arguments, train_dataset=rows, callbacks=[Hooks()]).train()
    return {2: weights_of(model)}


if __name__ == "__main__":
    if directory := os.environ.get("CHECKPOINTS"):
        from procguard.adapters.auto import auto_prepare

        auto_prepare(checkpoint_dir=directory, checkpoint_every=1)
    Path(f"result-{RANK}.json").write_text(json.dumps(globals()[sys.argv[1]]()))
    if dist.is_initialized():
        dist.barrier()
