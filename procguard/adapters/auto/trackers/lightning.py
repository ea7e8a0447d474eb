"""Keeps Lightning's log directories, and stops it from taking the job's own files for another job's.

Say that a job logs to ``version_0``, crashes at step 70, and resumes from step 60. Lightning would begin
``version_1``. With these patches, it appends to the old ``metrics.csv``, where each row of steps 61 to 70
suppresses its repeat. It also accepts the job's own checkpoints and ``config.yaml``.

``scope.patch`` calls each wrapper below with the job's ``Runs`` and Lightning's original method.
``runs.ledger`` is a mapping that survives restarts. Its ``next_key("x")`` returns "x #1", then "x #2", so the
second logger of a restarted script finds what the second logger stored before. A *history* lists what earlier
processes have written, and each ``match`` uses up one item from after the snapshot.
"""

from __future__ import annotations

import csv
import hashlib
import os
from collections.abc import Iterable
from contextlib import suppress
from importlib import import_module
from operator import methodcaller
from typing import Any

from procguard.adapters.auto.trackers.errors import tolerating_errors
from procguard.adapters.auto.trackers.ledger import absolute
from procguard.adapters.auto.trackers.runs import Runs
from procguard.adapters.auto.trackers.scope import Method, scope
from procguard.adapters.auto.trackers.tensorboard import TRACKER as TENSORBOARD
from procguard.adapters.patching import replaced

CSV = "CSVLogger"
CHECKPOINT = "ModelCheckpoint"
CONFIG = "SaveConfigCallback"
BEING_WRITTEN = "being written"


def patch_csv_logger(module: Any) -> None:
    scope.patch(module.CSVLogger, "_get_next_version", _keep_version)
    scope.patch(module.ExperimentWriter, "__init__", _open_csv)
    scope.patch(module.ExperimentWriter, "log_metrics", _log_row)


def patch_tensorboard_logger(module: Any) -> None:
    scope.patch(module.TensorBoardLogger, "_get_next_version", _keep_version)


def patch_default_logger(module: Any) -> None:
    scope.patch(module._LoggerConnector, "configure_logger", _keep_slurm_version)


def patch_model_checkpoint(module: Any) -> None:
    scope.patch(module.ModelCheckpoint, "file_exists", _is_name_taken, is_collective=True)


def patch_cli(module: Any) -> None:
    scope.patch(module.SaveConfigCallback, "setup", _save_config, is_collective=True)


# --- versions ---------------------------------------------------------------------------------------


def _keep_version(runs: Runs, original: Method, logger: Any, *args: Any, **kwargs: Any) -> Any:
    """Return the ``version_N`` number that this logger had before the restart, or else a new one."""
    version = original(logger, *args, **kwargs)
    ledger = runs.ledger
    with tolerating_errors(type(logger).__name__):
        key = ledger.next_key(f"{type(logger).__name__} version in {absolute(logger.root_dir)}")
        if (earlier := ledger.get(key)) is not None:
            # Another job may have taken the version before this one wrote to it, which only rank 0 does.
            root = absolute(os.path.expanduser(os.path.expandvars(logger.root_dir)))
            files = [*ledger.files(CSV), *ledger.files(TENSORBOARD)]
            if ledger.rank != "0" or any(file.startswith(f"{root}/version_{earlier}/") for file in files):
                version = earlier
        ledger.set(key, version)
    return version


def _keep_slurm_version(
    runs: Runs, original: Method, connector: Any, logger: Any, *args: Any, **kwargs: Any
) -> Any:
    """Give the default logger the version that it had in the job's first process.

    The default logger's version is the ID of the Slurm job, which a new submission changes.
    """
    result = original(connector, logger, *args, **kwargs)
    if logger is True and runs.ledger.rank == "0":
        with tolerating_errors("Lightning's default logger"):
            default = connector.trainer.logger
            if default._version is not None:
                default._version = runs.ledger.first_value("Slurm version", default._version)
    return result


# --- metrics.csv ------------------------------------------------------------------------------------


def _open_csv(runs: Runs, original: Method, writer: Any, log_dir: str, *args: Any, **kwargs: Any) -> None:
    """Create a CSV writer, which appends to its file if an earlier process of this job began it."""
    key = runs.ledger.next_key(f"{CSV} {absolute(log_dir)}")
    is_own = runs.ledger.get(key, False)
    # That check deletes the file.
    with replaced(vars(writer), {"_check_log_dir_exists": lambda *_, **__: None} if is_own else {}):
        original(writer, log_dir, *args, **kwargs)
    with tolerating_errors(CSV):
        if not is_own:
            runs.ledger.add_file(CSV, writer.metrics_file_path)
            runs.ledger.set(key, True)
        rows = _continue_csv(writer) if is_own else []
        runs.flush_before_snapshot[writer] = methodcaller("save")
        runs.history_by_writer[writer] = runs.history(key, map(_identity, rows))


def _continue_csv(writer: Any) -> Iterable[dict[str, Any]]:
    """Prepare the writer to append to its file, and return the rows in it."""
    files = writer._fs
    path = writer.metrics_file_path
    if not files.isfile(path):
        return []
    content = files.cat_file(path)
    complete = content[: content.rfind(b"\n") + 1]  # a write may have been interrupted
    if not complete:
        files.rm_file(path)
    elif complete != content:
        files.pipe_file(f"{path}.new", complete)
        files.mv(f"{path}.new", path)
    rows = csv.DictReader(complete.decode(errors="replace").splitlines(keepends=True))
    writer.metrics_keys = list(rows.fieldnames or ())
    return rows


def _log_row(runs: Runs, original: Method, writer: Any, *args: Any, **kwargs: Any) -> Any:
    """Log a row, and take it back if the file already has it."""
    result = original(writer, *args, **kwargs)
    with tolerating_errors(CSV):
        row = writer.metrics[-1]
        if (history := runs.history_by_writer.get(writer)) and not runs.is_new(history, _identity(row)):
            writer.metrics.pop()
    return result


def _identity(row: dict[str, Any]) -> tuple[str, ...]:
    names = sorted(str(name) for name, value in row.items() if value is not None and str(value))
    return str(row["step"]), *names


# --- guards against overwriting ---------------------------------------------------------------------


def _is_name_taken(
    runs: Runs, original: Method, callback: Any, filepath: Any, trainer: Any, *args: Any, **kwargs: Any
) -> Any:
    """Return whether a checkpoint's path exists, unless an earlier attempt at this step wrote it.

    A repeated step replaces its checkpoint. Otherwise ``last.ckpt`` goes stale beside ``last-v1.ckpt``.
    """
    exists = original(callback, filepath, trainer, *args, **kwargs)
    is_repeated = False
    with tolerating_errors(CHECKPOINT):
        # A file that the callback already tracks is not left from a lost attempt, so its name stays taken.
        if trainer.is_global_zero and filepath not in (*callback.best_k_models, callback.last_model_path):
            history = runs.history(CHECKPOINT, runs.ledger.files(CHECKPOINT))
            is_repeated = history.match(absolute(filepath))
            if not (exists or is_repeated):
                history.append()  # counts the new file, so that the next snapshot lies after it
                runs.ledger.add_file(CHECKPOINT, filepath)
    return exists and not trainer.strategy.broadcast(is_repeated)


def _save_config(runs: Runs, original: Method, callback: Any, trainer: Any, *args: Any, **kwargs: Any) -> Any:
    """Keep the file that this job has saved. Its digest tells it apart from another job's."""
    is_guarded = False
    with tolerating_errors(CONFIG):
        is_guarded = callback.save_to_log_dir and not (callback.already_saved or callback.overwrite)
    if not is_guarded:
        return original(callback, trainer, *args, **kwargs)
    directory = trainer.log_dir  # a collective call
    changes = {}
    is_writing = False
    with tolerating_errors(CONFIG):
        if trainer.is_global_zero:
            path = absolute(os.path.join(directory, callback.config_filename))
            key = runs.ledger.next_key(f"{CONFIG} {path}")
            found = _digest(path)
            # Lightning raises if the file exists. So replace a file whose write was interrupted, skip this
            # job's complete file, and leave the error in place for any other.
            if runs.ledger.get(key) == BEING_WRITTEN:
                changes = {"overwrite": True}
                is_writing = True
            elif found is None:
                runs.ledger.set(key, BEING_WRITTEN)
                is_writing = True
            elif found == runs.ledger.get(key):
                changes = {"save_to_log_dir": False}
    try:
        with replaced(vars(callback), trainer.strategy.broadcast(changes)):
            return original(callback, trainer, *args, **kwargs)
    finally:
        if is_writing:
            with tolerating_errors(CONFIG):
                runs.ledger.set(key, _digest(path))


def _digest(path: str) -> str | None:
    files, path = import_module("fsspec.core").url_to_fs(path)
    with suppress(FileNotFoundError):
        return hashlib.sha256(files.cat_file(path)).hexdigest()
    return None
