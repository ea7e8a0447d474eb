"""Lets a restarted supervisor adopt the workers that its predecessor left running.

Each worker has a *record*, a file in the state directory. The record is written before the worker's process
starts, and the PID is added afterward.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Iterable, Mapping

from procguard.config.worker import WorkerConfig, parse_worker
from procguard.errors import UsageError
from procguard.process import orphans
from procguard.process.records import Record, RecordBook
from procguard.process.worker import Worker
from procguard.system import proc

_log = logging.getLogger(__name__)

PID_SEARCH_TIMEOUT_S = 0.5
"""How long to search for the process of a worker whose record has no PID."""
PID_SEARCH_INTERVAL_S = 0.02


class Survivors:
    """Finds the worker processes that have outlived the previous supervisor.

    If that supervisor was killed while starting a worker, the record has no PID. The process is then
    identified by a unique token in its environment. A newly forked process has no token until it calls
    ``exec``, so the constructor keeps searching for up to ``PID_SEARCH_TIMEOUT_S``.
    """

    def __init__(self, book: RecordBook, workers: Mapping[str, Worker]) -> None:
        self._workers = workers
        boot = proc.boot_id()
        self._records = records = book.read_all()
        # No process survives a reboot, and its PID may now be another's.
        for worker_id in [worker_id for worker_id, record in records.items() if record.boot_id != boot]:
            book.remove(worker_id)
            del records[worker_id]
        keys_without_pid = {
            workers[name].key for name, record in records.items() if record.pid is None and name in workers
        }
        deadline = time.monotonic() + PID_SEARCH_TIMEOUT_S
        while True:
            self._carriers = orphans.find_by_token({worker.key for worker in workers.values()})
            if keys_without_pid <= self._carriers.keys() or time.monotonic() >= deadline:
                break
            time.sleep(PID_SEARCH_INTERVAL_S)

    def adopt(self, worker_ids: Iterable[str]) -> Iterable[str]:
        """Adopt each listed worker that is running, and yield its ID. Call on the event loop thread."""
        for worker_id in worker_ids:
            worker = self._workers[worker_id]
            if worker.adopt(self._records.get(worker_id), self._carriers.get(worker.key, [])):
                yield worker_id
        for worker_id, record in self._records.items():
            if worker_id not in self._workers and record.is_running():
                _log.warning(
                    "%s is no longer in the configuration but is still running (pid %d); run `procguard "
                    "reload` to stop it",
                    record.worker_id, record.pid,
                )  # fmt: skip


def unregistered_workers(book: RecordBook, registered: Collection[str]) -> dict[str, WorkerConfig]:
    """Return a minimal config for stopping each worker that has a record but is not in ``registered``.

    Records from before the last reboot are ignored.
    """
    boot = proc.boot_id()
    return {
        worker_id: _stop_settings(record)
        for worker_id, record in book.read_all().items()
        if worker_id not in registered and record.boot_id == boot
    }


def _stop_settings(record: Record) -> WorkerConfig:
    """Build a config from a record's stop settings, falling back to the defaults if they are invalid."""
    placeholder = {"command": ("-",)}
    try:
        return parse_worker(record.worker_id, {**placeholder, **record.ending})
    except UsageError:
        return parse_worker(record.worker_id, placeholder)
