"""Makes a restart invisible in the records of experiment trackers, for a job without replicas.

A restarted script opens the same runs in the same order, and then logs some steps for a second time.

- ``ledger`` stores in the checkpoint directory which runs the job has opened. A snapshot cannot do that,
  because scripts open their runs before the resume, and may fail before the first snapshot.
- ``history`` recognizes the entries that a run already has. Nothing is ever deleted from a run.
- ``journal`` keeps what was handed to a tracker that delivers it later, so that it can be sent again.
- ``runs`` ties these to the job and its snapshots.
- ``tensorboard``, ``wandb``, ``mlflow`` and ``lightning`` patch those libraries. ``wandb_files`` reads
  offline runs.
- ``scope`` decides when the patches apply, and ``errors`` keeps their failures from ending the training.
"""

from __future__ import annotations

from functools import partial
from importlib import import_module
from typing import Any

from procguard.adapters.auto.trackers.errors import tolerating_errors
from procguard.containment.parts import TRACKERS
from procguard.system.after_import import after_import

_LIGHTNING_PATCHES = {
    "loggers.csv_logs": "patch_csv_logger",
    "loggers.tensorboard": "patch_tensorboard_logger",
    "trainer.connectors.logger_connector.logger_connector": "patch_default_logger",
    "callbacks.model_checkpoint": "patch_model_checkpoint",
    "cli": "patch_cli",
}
_PATCHES = {
    "torch.utils.tensorboard.writer": ("tensorboard", "patch_writers"),
    "tensorboardX.writer": ("tensorboard", "patch_writers"),
    "transformers.training_args": ("tensorboard", "patch_transformers"),
    "transformers.integrations.integration_utils": ("tensorboard", "patch_transformers"),
    "wandb": ("wandb", "patch_init"),
    "mlflow.tracking._tracking_service.client": ("mlflow", "patch_client"),
    **{
        f"{package}.{module}": ("lightning", function)
        for package in ("lightning.pytorch", "pytorch_lightning")
        for module, function in _LIGHTNING_PATCHES.items()
    },
}


@TRACKERS.function(even_if_off=True)
def patch_trackers() -> None:
    """Patch each tracker once the script has imported it."""
    for target, (name, function) in _PATCHES.items():
        after_import(target, partial(_apply, name, function))


@TRACKERS.function(even_if_off=True)
def _apply(name: str, function: str, target: Any) -> None:
    with tolerating_errors(target.__name__):
        getattr(import_module(f"{__name__}.{name}"), function)(target)
