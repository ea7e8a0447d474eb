"""Finds the workers that a previous supervisor with the same state directory left running.

Each worker has a *record*, a file that is written before its process starts. The PID is added afterward.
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

INTENT_WAIT_S = 0.5
"""How long to search for a worker's process if its record is only an intent to start, without a PID."""
INTENT_PAUSE_S = 0.02


class Survivors:
    """Finds the processes of ``workers`` that are still running, by their records and start tokens.

    The constructor can block briefly. If the previous supervisor was killed between a worker's fork and exec,
    the worker's record has no PID. The constructor then waits until it finds a process with the worker's
    start token, a unique ID in the process's environment.
    """

    def __init__(self, book: RecordBook, workers: Mapping[str, Worker]) -> None:
        self._workers = workers
        boot = proc.boot_id()
        self._records = records = book.read_all()
        for worker_id in [worker_id for worker_id, record in records.items() if record.boot_id != boot]:
            book.remove(worker_id)
            del records[worker_id]
        intents = {workers[name].key for name, one in records.items() if one.pid is None and name in workers}
        deadline = time.monotonic() + INTENT_WAIT_S
        while True:
            self._carriers = orphans.find_by_token({worker.key for worker in workers.values()})
            if intents <= self._carriers.keys() or time.monotonic() >= deadline:
                break
            time.sleep(INTENT_PAUSE_S)

    def adopt(self, worker_ids: Iterable[str]) -> Iterable[str]:
        """Yield the IDs of the adopted workers. Call this on the event loop's thread."""
        for worker_id in worker_ids:
            worker = self._workers[worker_id]
            if worker.adopt(self._records.get(worker_id), self._carriers.get(worker.key, [])):
                yield worker_id
        for worker_id, record in self._records.items():
            if worker_id not in self._workers and _is_running(record.pid, record.start_ticks):
                _log.warning(
                    "%s is no longer in the configuration but is still running (pid %d); run `procguard "
                    "reload` to stop it",
                    record.worker_id, record.pid,
                )  # fmt: skip


def unregistered_workers(book: RecordBook, registered: Collection[str]) -> dict[str, WorkerConfig]:
    """Return the settings needed to stop each unregistered worker that has a record from this boot."""
    boot = proc.boot_id()
    return {
        worker_id: _stop_settings(record)
        for worker_id, record in book.read_all().items()
        if worker_id not in registered and record.boot_id == boot
    }


def _stop_settings(record: Record) -> WorkerConfig:
    """Return settings sufficient to stop a worker, using the defaults if the recorded ones are invalid."""
    placeholder = {"command": ("-",)}
    try:
        return parse_worker(record.worker_id, {**placeholder, **record.ending})
    except UsageError:
        return parse_worker(record.worker_id, placeholder)


def _is_running(pid: int | None, start_ticks: int | None) -> bool:
    stat = proc.find_stat(pid) if pid is not None else None
    return stat is not None and stat.start_ticks == start_ticks and not stat.ended
