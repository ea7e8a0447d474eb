"""What a version of Lightning must have, so that its loop can be followed.

ProcGuard wraps or reads these mostly private attributes of the ``Trainer`` to save and resume it. They are
checked first, so that a version that lacks one gets an error that names it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from procguard.adapters.torch.one_world.lightning_hooks import package_of
from procguard.adapters.torch.one_world.versions import Versions

VERSIONS = Versions.of("lightning")
HOOKS = (
    "_run_stage",
    "_logger_connector.on_batch_start",
    "_checkpoint_connector._restore_modules_and_callbacks",
    "_checkpoint_connector.restore_training_state",
    "precision_plugin._after_closure",
    "fit_loop.setup_data",
    "fit_loop.on_run_start",
    "fit_loop.on_advance_start",
    "fit_loop.on_advance_end",
    "fit_loop.on_run_end",
    "fit_loop.state_dict",
    "fit_loop.load_state_dict",
    "fit_loop.max_batches",
    "fit_loop.epoch_progress.current.processed",
    "fit_loop._combined_loader",
    "fit_loop._load_combined_loader_states",
    "fit_loop._should_reload_train_dl",
    "fit_loop._last_train_dl_reload_epoch",
    "fit_loop._restarting",
    "fit_loop.epoch_loop.on_run_start",
    "fit_loop.epoch_loop.advance",
    "fit_loop.epoch_loop.restarting",
    "fit_loop.epoch_loop.batch_progress.current.ready",
    "fit_loop.epoch_loop.batch_progress.total.ready",
    "fit_loop.epoch_loop._results.update_metrics",
    "fit_loop.epoch_loop.val_loop._evaluation_step",
    "fit_loop.epoch_loop.val_loop.setup_data",
    "fit_loop.epoch_loop.val_loop._combined_loader",
    "fit_loop.epoch_loop.val_loop._should_reload_val_dl",
)
FETCHER_HOOKS = (
    "fit_loop._combined_loader.flattened",
    "fit_loop._data_fetcher._start_profiler",
    "fit_loop._data_fetcher._stop_profiler",
    "fit_loop._data_fetcher.fetched",
    "fit_loop._data_fetcher.done",
)
"""These exist once the loaders have been created."""
PROGRESS_BAR_HOOKS = ("progress_bar_callback.on_train_epoch_start",)
CHECKPOINT_HOOKS = ("_remove_checkpoint",)
"""The methods that a ``ModelCheckpoint`` with a remote directory must have."""


def require_hooks(trainer: Any, hooks: Iterable[str]) -> None:
    VERSIONS.require(package_of(trainer), trainer, hooks)


def require_checkpoint_hooks(trainer: Any, callback: Any) -> None:
    if missing := [name for name in CHECKPOINT_HOOKS if not hasattr(callback, name)]:
        raise VERSIONS.error(package_of(trainer), f"its ModelCheckpoint lacks {', '.join(missing)}")
