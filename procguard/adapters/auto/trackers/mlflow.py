"""Continues MLflow's runs, in the client that ``mlflow.start_run`` and ``MlflowClient`` share.

``scope.patch`` calls each wrapper below with the job's ``Runs`` and MLflow's original method. A restarted
script gets its earlier run back, by the ID in ``runs.ledger``. Metrics that the run already has are dropped.

MLflow can queue metrics, and a kill loses that queue. So each metric is also appended to a file, the
*journal*, from which the next process sends what is missing.
"""

from __future__ import annotations

import logging
import random
import time
from collections import Counter, deque
from collections.abc import Hashable, Iterator, Sequence
from importlib import import_module
from typing import Any, NamedTuple

from procguard.adapters.auto.trackers.errors import tolerating_errors
from procguard.adapters.auto.trackers.runs import Runs
from procguard.adapters.auto.trackers.scope import Method, scope

TRACKER = "MLflow"
ENDED_RUNS = f"{TRACKER} ended runs"
QUEUED_METRICS_MAX = 100_000
"""Older metrics in the journal are assumed to have reached the store."""
BATCH_METRICS_MAX = 1000
SYSTEM_PREFIX = "system/"
"""A thread logs these metrics by the clock, so a restart does not repeat them."""

_log = logging.getLogger(__name__)


class _Metric(NamedTuple):
    key: str
    value: float
    timestamp: int
    step: int


def patch_client(module: Any) -> None:
    client = module.TrackingServiceClient
    scope.patch(client, "create_run", _create_run)
    scope.patch(client, "set_terminated", _set_terminated)
    scope.patch(client, "log_batch", _log_batch)
    scope.patch(client, "log_metric", _log_metric)
    scope.patch(client, "log_param", _log_param)


def _create_run(
    runs: Runs, original: Method, client: Any, experiment_id: Any, *args: Any, **kwargs: Any
) -> Any:
    """Reopen the run that this call created before the restart, or create one.

    A script that has set a run ID does not get here.
    """
    key = runs.ledger.next_run_key(f"{TRACKER} run in experiment {experiment_id}")
    runs.has_ended[key] = lambda: runs.ledger.get(key, {}).get("id") in runs.tracker_state.get(ENDED_RUNS, ())
    with tolerating_errors("the job's earlier MLflow run"):
        earlier = runs.ledger.get(key)
        if earlier and client.get_run(earlier["id"]).info.lifecycle_stage == "active":
            client.update_run(earlier["id"], status="RUNNING")
            if earlier["has_random_name"]:  # the script's later random numbers depend on this draw
                import_module("mlflow.utils.name_utils")._generate_random_name()
            _follower(runs, client, earlier["id"])
            return client.get_run(earlier["id"])
    rng_state = random.getstate()
    run = original(client, experiment_id, *args, **kwargs)
    with tolerating_errors(TRACKER):
        runs.ledger.set(key, {"id": run.info.run_id, "has_random_name": random.getstate() != rng_state})
    return run


def _set_terminated(runs: Runs, original: Method, client: Any, run_id: str, *args: Any, **kwargs: Any) -> Any:
    runs.tracker_state.setdefault(ENDED_RUNS, set()).add(run_id)
    return original(client, run_id, *args, **kwargs)


def _log_batch(
    runs: Runs,
    original: Method,
    client: Any,
    run_id: str,
    metrics: Any = (),
    params: Any = (),
    *args: Any,
    **kwargs: Any,
) -> Any:
    has_dropped = False
    with tolerating_errors(TRACKER):
        if run := _follower(runs, client, run_id):
            count = len(metrics) + len(params)
            params = [param for param in params if run.accepts(param.key, param.value)]
            metrics = run.new_metrics(metrics)
            has_dropped = len(metrics) + len(params) < count
    result = original(client, run_id, metrics, params, *args, **kwargs)
    return _nothing_pending(kwargs) if has_dropped and result is None else result


def _log_metric(
    runs: Runs,
    original: Method,
    client: Any,
    run_id: str,
    key: str,
    value: Any,
    timestamp: Any = None,
    step: Any = None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    timestamp = int(time.time() * 1000) if timestamp is None else timestamp
    with tolerating_errors(TRACKER):
        run = _follower(runs, client, run_id)
        if run and not run.new_metrics([_Metric(key, value, timestamp, step or 0)]):
            return _nothing_pending(kwargs)
    return original(client, run_id, key, value, timestamp, step, *args, **kwargs)


def _log_param(
    runs: Runs, original: Method, client: Any, run_id: str, key: str, value: Any, *args: Any, **kwargs: Any
) -> Any:
    with tolerating_errors(TRACKER):
        if (run := _follower(runs, client, run_id)) and not run.accepts(key, value):
            return _nothing_pending(kwargs) or value
    return original(client, run_id, key, value, *args, **kwargs)


def _nothing_pending(arguments: dict[str, Any]) -> Any:
    """Return the result of a call whose entries were all dropped.

    The script may wait on the result of an asynchronous call.
    """
    if arguments.get("synchronous", True):
        return None
    return import_module("mlflow.utils.async_logging.run_operations").RunOperations([])


def _follower(runs: Runs, client: Any, run_id: str) -> _Run | None:
    """Return the ``_Run`` for an ID, creating it on first use, or None if that has failed."""
    key = f"{TRACKER} {run_id}"
    if key not in runs.tracker_state:
        runs.tracker_state[key] = None  # a failure is not retried in each step
        with tolerating_errors(TRACKER):
            runs.tracker_state[key] = _Run(runs, key, client, run_id)
    return runs.tracker_state.get(key)


class _Run:
    """Filters the metrics and parameters of one run.

    The constructor sends the metrics that were still queued when the last process failed.
    """

    def __init__(self, runs: Runs, key: str, client: Any, run_id: str) -> None:
        self._runs = runs
        self._id = run_id
        self._params = client.get_run(run_id).data.params if runs.ledger.get(key) else {}
        runs.ledger.set(key, True)
        with tolerating_errors(TRACKER):  # ``accepts`` must work even so
            self._journal = runs.ledger.journal(key)
            recent = deque[_Metric](maxlen=QUEUED_METRICS_MAX)
            self._history = runs.history(key, self._read_journal(recent))
            self._send_missing(client, recent)

    def _read_journal(self, recent: deque[_Metric]) -> Iterator[Hashable]:
        for metric in map(_Metric._make, self._journal):
            recent.append(metric)
            yield metric.key, metric.step

    def _send_missing(self, client: Any, recent: Sequence[_Metric]) -> None:
        """Send those of the ``recent`` metrics that the store lacks.

        The queue has several threads, so the store's newest step proves nothing about earlier ones.
        """
        stored = Counter(
            (key, point.step, point.timestamp)
            for key in {metric.key for metric in recent}
            for point in client.get_metric_history(self._id, key)
        )
        metric_type = import_module("mlflow.entities").Metric
        missing = []
        for metric in recent:
            stored[metric.key, metric.step, metric.timestamp] -= 1
            if stored[metric.key, metric.step, metric.timestamp] < 0:
                missing.append(metric_type(*metric))
        for start in range(0, len(missing), BATCH_METRICS_MAX):
            client.store.log_batch(self._id, missing[start : start + BATCH_METRICS_MAX], [], [])

    def accepts(self, name: str, value: Any) -> bool:
        """Return whether a parameter is new or unchanged, and warn otherwise.

        MLflow raises an error if a parameter changes, and some hold a time, a host or a memory address.
        """
        earlier = self._params.get(name)
        if earlier in (None, str(value)):
            return True
        _log.warning("The MLflow run keeps its parameter %s=%.80s, which is now %.80s", name, earlier, value)
        return False

    def new_metrics(self, metrics: Sequence[Any]) -> list[Any]:
        """Return the metrics that the run does not have yet, and keep a copy of them."""
        new = []
        entries = []
        for metric in metrics:
            entry = _Metric(metric.key, _as_float(metric.value), int(metric.timestamp), int(metric.step))
            if entry.key.startswith(SYSTEM_PREFIX):
                new.append(metric)
            elif self._runs.is_new(self._history, (entry.key, entry.step)):
                new.append(metric)
                entries.append(entry)
        self._journal.extend(entries)
        return new


def _as_float(value: Any) -> float:
    return float(value.item() if hasattr(value, "item") else value)
