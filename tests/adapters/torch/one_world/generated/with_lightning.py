"""A Lightning training, with any of the Trainer's arguments and stock callbacks."""

from __future__ import annotations

import copy
import inspect
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import lightning.pytorch as pl
import torch
from lightning.pytorch.utilities import CombinedLoader
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, Subset

from tests.adapters.torch.one_world.generated import sources
from tests.adapters.torch.one_world.generated.comparison import Network, checksum
from tests.harness.auto_prepare import auto_prepared

ARGUMENTS = {
    "precision": ["64-true", "bf16-mixed", "bf16-true"],
    "max_epochs": [1, 2, 6, -1],
    "min_epochs": [2],
    "max_steps": [5, 8, 11],
    "min_steps": [7],
    "max_time": [{"seconds": 6}, {"seconds": 11}],
    "limit_train_batches": [1, 3, 4, 0.7],
    "limit_val_batches": [0, 1, 0.5],
    "overfit_batches": [0, 0, 3],
    "val_check_interval": [1, 2, 3, 0.5, {"seconds": 3}],
    "check_val_every_n_epoch": [2, None],
    "num_sanity_val_steps": [1, -1],
    "log_every_n_steps": [1, 3],
    "enable_checkpointing": [True],
    "enable_progress_bar": [True],
    "enable_model_summary": [True],
    "accumulate_grad_batches": [2, 3],
    "gradient_clip_val": [0.05],
    "gradient_clip_algorithm": ["value"],
    "deterministic": [True],
    "inference_mode": [False],
    "profiler": ["simple"],
    "reload_dataloaders_every_n_epochs": [1, 2],
}
CALLBACKS = {
    "BackboneFinetuning": [{"unfreeze_backbone_at_epoch": 1}, {"unfreeze_backbone_at_epoch": 2}],
    "EarlyStopping": [
        {"monitor": "score", "patience": 2, "min_delta": 9, "strict": False},
        {"monitor": "loss_epoch", "patience": 1, "min_delta": 9, "strict": False},
    ],
    "GradientAccumulationScheduler": [{"scheduling": {0: 2, 1: 1}}, {"scheduling": {1: 3}}],
    "LearningRateMonitor": [{}, {"logging_interval": "step", "log_momentum": True}],
    "ModelCheckpoint": [
        {"monitor": "loss_step", "save_top_k": 2, "every_n_train_steps": 3},
        {"monitor": "score", "every_n_train_steps": 2, "save_on_train_epoch_end": False},
        {"every_n_epochs": 2, "save_last": True},
        {"train_time_interval": timedelta(seconds=4)},
    ],
    "ModelPruning": [{"pruning_fn": "l1_unstructured", "amount": 0.1, "parameter_names": ["weight"]}],
    "StochasticWeightAveraging": [{"swa_lrs": 0.05, "swa_epoch_start": 2, "annealing_epochs": 2}],
    "SpikeDetection": [{"window": 3, "rtol": 1000.0, "atol": 1000.0}],
    "ThroughputMonitor": [{"batch_size_fn": len, "window_size": 2}],
    "Timer": [{"duration": {"seconds": 7}, "interval": "epoch"}],
    "EMAWeightAveraging": [{"decay": 0.5, "update_every_n_steps": 2}],
    "WeightAveraging": [{}],
}
LEFT_OUT = {
    "each example sets it": "accelerator logger callbacks default_root_dir",
    "needs several ranks or a GPU": """strategy devices num_nodes sync_batchnorm use_distributed_sampler
        benchmark""",
    "has no effect on fit()": "limit_test_batches limit_predict_batches BasePredictionWriter",
    "such a training is not saved": "fast_dev_run",
    "only checks or logs": "detect_anomaly enable_autolog_hparams DeviceStatsMonitor",
    "only combines other choices": "barebones plugins",
    "needs the network": "model_registry",
    "has no behavior of its own": "BaseFinetuning Callback Checkpoint LambdaCallback ProgressBar",
    "an argument adds it": "ModelSummary RichModelSummary RichProgressBar TQDMProgressBar",
    "runs unsaved trials before training, which a restart repeats": "BatchSizeFinder LearningRateFinder",
    "acts only on a failure, so a plain run is no reference": "OnExceptionCheckpoint",
}
CHOICES = {
    **ARGUMENTS,
    **{name: choices for name, choices in CALLBACKS.items() if hasattr(pl.callbacks, name)},
    "schedule": ["step", "epoch", "plateau"],
    "combined": ["min_size", "max_size_cycle"],
    "passes_loader": [True],
    "keeps_gradients": [True],
    "transform": list(sources.LATER_TRANSFORMS),
}
CONFLICTS = (
    ("accumulate_grad_batches", "GradientAccumulationScheduler"),
    ("BackboneFinetuning", "StochasticWeightAveraging"),
    ("ModelPruning", "StochasticWeightAveraging"),
    ("ModelPruning", "EMAWeightAveraging"),
    ("ModelPruning", "WeightAveraging"),
)
"""Lightning itself fails with both choices of such a pair."""
EPOCHS_MAX = 100
"""With ``max_epochs=-1``, Lightning itself never ends some trainings, such as that of seed 664077."""
CLOCK_READERS = (
    "lightning.pytorch.callbacks.timer",
    "lightning.pytorch.callbacks.model_checkpoint",
    "lightning.pytorch.callbacks.throughput_monitor",
    "lightning.pytorch.loops.fit_loop",
    "lightning.pytorch.loops.evaluation_loop",
    "lightning.pytorch.loops.training_epoch_loop",
)


def known_names():
    return {*inspect.signature(pl.Trainer).parameters, *pl.callbacks.__all__}


def loader_of(example):
    source = sources.source_of(example)
    if "combined" not in example:
        return source
    # An early iterator resumes exactly only without random augmentation, which includes the other loader's.
    is_noisy = example.get("is_other_noisy", example.get("form") != "keeps early iterator")
    other = DataLoader(sources.Samples(5, is_noisy), 2, shuffle=True)
    return CombinedLoader([source, other], example["combined"])


def optimization_of(module, example):
    optimizer = torch.optim.SGD([p for p in module.parameters() if p.requires_grad], 0.1, momentum=0.9)
    if example.get("schedule") == "plateau":
        scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.9)
        return [optimizer], [{"scheduler": scheduler, "monitor": "loss_epoch"}]
    if "schedule" in example:
        scheduler = lr_scheduler.ExponentialLR(optimizer, 0.9)
        return [optimizer], [{"scheduler": scheduler, "interval": example["schedule"]}]
    return optimizer


def total_of(bar):
    return None if bar is None else bar.train_progress_bar.total


def module_of(example, record):
    """The classes reach the attempt through closures, since ProcGuard would restore an attribute."""

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = Network()

        @property
        def backbone(self):
            return self.network.body

        def on_train_start(self):
            self.log("loss at the start", self.network.head.bias[0])

        def on_train_epoch_start(self):
            assert self.current_epoch < EPOCHS_MAX, "the training does not end"
            sources.begin_phase(example, self.trainer.train_dataloader, self.current_epoch)
            self.log("loss before the epoch", self.network.head.bias[0])

        def training_step(self, batch, batch_idx):
            batch = sources.joined(batch) if "combined" in example else batch
            place = self.current_epoch, batch_idx, total_of(self.trainer.progress_bar_callback)
            record("batch", self.global_step, (place, checksum(batch["x"])))
            loss = self.network(**batch)["loss"]
            self.log("loss", loss, on_epoch=True, batch_size=2)
            if batch_idx == 1:
                self.log(
                    "loss of one batch", loss, on_step=False, on_epoch=True, reduce_fx="max", batch_size=2
                )
            return loss

        def validation_step(self, batch, batch_idx):
            score = self.network(**batch)["loss"]
            self.log("score", score, batch_size=2)
            if not self.trainer.sanity_checking:
                record("evaluate", self.global_step, score.item())

        def train_dataloader(self):
            return loader_of(example)

        def val_dataloader(self):
            rows = torch.randperm(9)[:3].tolist()
            if "validation_workers" in example:
                return DataLoader(sources.Samples(15, is_noisy=True), 2, **example["validation_workers"])
            return DataLoader(Subset(sources.Samples(9), rows), 2)

        def configure_optimizers(self):
            return optimization_of(self, example)

    class KeepsGradients(Module):
        def optimizer_zero_grad(self, epoch, batch_idx, optimizer):
            if not self.global_step % 3:
                optimizer.zero_grad()

    return KeepsGradients() if example.get("keeps_gradients") else Module()


def observers(record):
    class Logger(pl.loggers.logger.DummyLogger):
        def log_metrics(self, metrics, step):
            if own := {name: value for name, value in metrics.items() if name.startswith(("loss", "score"))}:
                record("log", step, own)

    class Files(pl.plugins.TorchCheckpointIO):
        def save_checkpoint(self, checkpoint, path, storage_options=None):
            record("save", checkpoint["global_step"], checksum(*checkpoint["state_dict"].values()))
            super().save_checkpoint({}, path)

    return {"logger": Logger(), "plugins": [Files()]}


def arguments_of(example):
    arguments = {"max_epochs": 3, "max_steps": 16, "num_sanity_val_steps": 0}
    arguments |= {"enable_progress_bar": False, "enable_model_summary": False}
    arguments["enable_checkpointing"] = "ModelCheckpoint" in example
    arguments |= {name: example[name] for name in ARGUMENTS if name in example}
    callbacks = [
        getattr(pl.callbacks, name)(**copy.deepcopy(example[name])) for name in CALLBACKS if name in example
    ]
    return arguments | {"callbacks": callbacks}


def train(example, attempt):
    clock = SimpleNamespace(monotonic=lambda: attempt.now, perf_counter=attempt.read_fine_clock)
    with ExitStack() as stack:
        for name in CLOCK_READERS:
            stack.enter_context(patch(f"{name}.time", clock, create=True))
        if attempt.options:
            stack.enter_context(
                patch.multiple("procguard.adapters.torch.one_world.lightning_state", **vars(clock))
            )
            stack.enter_context(auto_prepared(attempt.directory / "run", **attempt.options))
        module = module_of(example, attempt.record)
        arguments = arguments_of(example) | observers(attempt.record)
        trainer = pl.Trainer(accelerator="cpu", default_root_dir=attempt.directory / "output", **arguments)
        trainer.fit(module, loader_of(example) if example.get("passes_loader") else None)
    return {
        "weights": checksum(*(parameter for _, parameter in sorted(module.named_parameters()))),
        "steps and epochs": (trainer.global_step, trainer.current_epoch),
        "learning rates": [group["lr"] for group in trainer.optimizers[0].param_groups],
        "best models": [Path(saver.best_model_path).name for saver in trainer.checkpoint_callbacks],
        "files": sorted(path.name for path in attempt.directory.glob("output/**/*.ckpt")),
    }
