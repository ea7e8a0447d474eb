"""Continues the runs of Weights & Biases, whether a framework or the script calls ``wandb.init``.

``scope.patch`` calls the wrappers with the job's ``Runs`` and the original function. Say that a script calls
``log({"loss": x})`` in each step, and is killed at step 70. wandb has stored 65 rows, and the snapshot is of
step 60. After the restart:

1. ``_init`` resumes the run whose ID is in ``runs.ledger``, a mapping that survives restarts.
2. ``_Run`` reads the *journal*, a file with a copy of each call, and sends the 5 lost rows.
3. The script repeats 10 steps, whose calls ``runs.is_new`` rejects. It compares only steps and names, so
   these calls all look the same. But each of the 10 calls after the snapshot suppresses just one repeat.
"""

from __future__ import annotations

import fnmatch
import hashlib
import inspect
import math
import os
import time
from collections.abc import Hashable, Iterator, Mapping
from typing import Any, NamedTuple

from procguard.adapters.auto.trackers import wandb_files
from procguard.adapters.auto.trackers.errors import tolerating_errors
from procguard.adapters.auto.trackers.runs import Runs
from procguard.adapters.auto.trackers.scope import Method, scope

TRACKER = "wandb"
RESUMED_CONFIGS = "wandb configs"
FRAMEWORK_STEPS = ("trainer/global_step", "train/global_step")
"""Lightning and Transformers log their step under these names. wandb's own ``_step`` counts rows."""


class _Call(NamedTuple):
    """One call of ``log``, in the journal. ``row`` is its ``_step``. ``values`` lacks media and tables."""

    identity: str
    row: int
    commit: bool
    values: dict[str, Any]


def patch_init(module: Any) -> None:
    if hasattr(module, "init"):  # without the library, a directory of runs can be imported under this name
        scope.patch(module, "init", _init)
        scope.patch(module.Config, "_sanitize", _allow_config_change)


def _init(runs: Runs, original: Method, *args: Any, **kwargs: Any) -> Any:
    """Resume the run that this call began before the restart, or begin one. Then filter its logging."""
    run = None
    key = ""
    with tolerating_errors("the job's earlier wandb run"):  # it may have been deleted
        arguments = inspect.signature(original).bind_partial(*args).arguments | kwargs
        key = runs.ledger.next_run_key(
            f"{TRACKER} run {arguments.get('project')}/{arguments.get('job_type')}"
        )
        earlier = runs.ledger.get(key)
        if earlier and _chosen_id(arguments) in (None, earlier):
            for name in ("fork_from", "resume_from"):  # the first process has done that
                arguments.pop(name, None)
            run = original(**{**arguments, "id": earlier, "resume": "allow"})
            runs.tracker_state.setdefault(RESUMED_CONFIGS, []).append(run.config)
    if run is None:
        run = original(*args, **kwargs)
    with tolerating_errors(TRACKER):
        if key and not run.disabled:
            runs.ledger.set(key, run.id)
            runs.has_ended[key] = lambda: getattr(run, "_is_finished", False)
            if "_log" not in vars(run):  # ``init`` may return the active run
                run._log = _Run(runs, run).log
    return run


def _chosen_id(arguments: Mapping[str, Any]) -> Any:
    settings = arguments.get("settings")
    in_settings = settings.get("run_id") if isinstance(settings, dict) else getattr(settings, "run_id", None)
    return arguments.get("id") or in_settings or os.environ.get("WANDB_RUN_ID") or None


def _allow_config_change(runs: Runs, original: Method, config: Any, *args: Any, **kwargs: Any) -> Any:
    """Let the script change the config of a resumed run.

    A resumed run has its earlier config, and wandb raises an error if a time or a host in it changes.
    """
    if any(config is resumed for resumed in runs.tracker_state.get(RESUMED_CONFIGS, ())):
        if len(args) > 2:  # ``allow_val_change`` follows the key and the value
            args = (*args[:2], True, *args[3:])
        else:
            kwargs = kwargs | {"allow_val_change": True}
    return original(config, *args, **kwargs)


class _Axes:
    """Tracks the last value of each custom x-axis from ``define_metric``.

    wandb adds a custom x-axis's last value to each row that lacks it. A new process does not know that.
    """

    def __init__(self, run: Any) -> None:
        self.last_values: dict[str, Any] = {}
        self._by_pattern: dict[str, str] = {}
        self._publish = run._metric_callback
        run._metric_callback = self._define

    def _define(self, metric: Any, *args: Any, **kwargs: Any) -> Any:
        result = self._publish(metric, *args, **kwargs)
        with tolerating_errors(TRACKER):
            if metric.step_metric and metric.options.step_sync:
                self._by_pattern[metric.glob_name or metric.name] = metric.step_metric
        return result

    def missing_from(self, data: Mapping[str, Any]) -> dict[str, Any]:
        return {
            axis: self.last_values.get(axis, 0)
            for pattern, axis in self._by_pattern.items()
            if axis not in data and fnmatch.filter(data, pattern)
        }


class _Run:
    """Filters and copies the calls of one run's ``log``.

    The constructor sends the rows that wandb had not yet stored when the last process failed.
    """

    def __init__(self, runs: Runs, run: Any) -> None:
        key = f"{TRACKER} {run.id}"
        self._runs = runs
        self._log = run._log
        self._axes = _Axes(run)
        self._journal = runs.ledger.journal(key)
        self._is_row_open = False
        self._row = self._continue_offline(key, run) if run.offline else int(run.step)
        """The next row of the run. Calls of ``log`` add to one row until one of them commits it."""
        lost: list[_Call] = []
        # A new history reads the whole journal, which fills ``lost``. If this process has opened the run
        # before, the history exists, and nothing is read or sent again.
        self._history = runs.history(key, self._read_journal(lost))
        self._is_continued = self._history.length > 0
        for call in lost:
            self._log(call.values, step=call.row, commit=call.commit)
            self._advance(call)

    def _continue_offline(self, key: str, run: Any) -> int:
        """Make an offline run continue after its last stored row, and return the next row.

        Each process writes a file of its own, whose rows would begin at 0 again.
        """
        row = 0
        if earlier := self._runs.ledger.get(key):
            row = max(earlier["first_row"], wandb_files.next_step(earlier["file"]))
        self._runs.ledger.set(key, {"file": os.path.abspath(run.settings.sync_file), "first_row": row})
        if row:
            self._log({}, step=row, commit=False)
        return row

    def _read_journal(self, lost: list[_Call]) -> Iterator[Hashable]:
        """Yield the identity of each earlier call, and add to ``lost`` those that wandb has not stored."""
        for call in map(_Call._make, self._journal):
            if call.row >= self._row:
                lost.append(call)
            self._axes.last_values |= call.values
            yield call.identity

    def log(self, data: Any, step: Any = None, commit: bool | None = None, *args: Any, **kwargs: Any) -> Any:
        with tolerating_errors(TRACKER):
            # An empty call matters only if it can commit a row. The run may also outlive its job's ``scope``.
            if isinstance(data, Mapping) and (data or self._is_row_open) and scope.runs() is self._runs:
                values = {"_timestamp": time.time()} | _plain_values(data)
                identity = _identity(data, values, step)
                if not self._runs.is_new(self._history, identity):
                    return None
                axes = self._axes.missing_from(data)
                values |= axes
                self._axes.last_values |= values
                if self._is_continued:
                    data = {**data, **axes}
                row = self._row if step is None else int(step)
                call = _Call(identity, row, step is None if commit is None else bool(commit), values)
                self._advance(call)
                self._journal.extend([call])
        if args:
            return self._log(data, step, commit, *args, **kwargs)
        return self._log(data, step=step, commit=commit, **kwargs)

    def _advance(self, call: _Call) -> None:
        if call.row >= self._row:  # wandb ignores an earlier step
            self._row = call.row + 1 if call.commit else call.row
            self._is_row_open = not call.commit


def _identity(data: Mapping[Any, Any], values: dict[str, Any], step: Any) -> str:
    """Return a digest of a call's steps and names. Its other values, such as timings, vary in a repeat."""
    steps = [step, *map(values.get, FRAMEWORK_STEPS)]
    return hashlib.blake2b(repr([steps, sorted(data)]).encode(), digest_size=8).hexdigest()


def _plain_values(data: Mapping[Any, Any]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for name, logged in data.items():
        is_number = hasattr(logged, "item") and hasattr(logged, "shape") and math.prod(logged.shape) == 1
        value = logged.item() if is_number else logged
        if isinstance(value, Mapping):
            values[str(name)] = _plain_values(value)
        elif isinstance(value, (int, float, str)):
            values[str(name)] = value
    return values
