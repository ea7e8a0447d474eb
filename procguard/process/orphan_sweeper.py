"""Terminates and reaps the orphans of all workers, with one search per turn of the event loop."""

from __future__ import annotations

from collections.abc import Callable

from procguard.process.worker import Worker, WorkerContext

ORPHANS_INTERVAL_S = 5.0


class OrphanSweeper:
    """Batches orphan searches. Use it only on the event loop's thread."""

    def __init__(self, context: Callable[[], WorkerContext], workers: Callable[[], list[Worker]]) -> None:
        self._context, self._workers = context, workers
        self._requested: dict[Worker, bool] = {}
        """Workers to sweep at the end of this turn, and whether to use SIGKILL."""

    def request(self, worker: Worker, kill: bool) -> None:
        self._requested[worker] = kill or self._requested.get(worker, False)

    def sweep(self) -> None:
        """Run one search for all requested workers. Called at the end of each event loop turn."""
        requested, self._requested = self._requested, {}
        searches = {worker: search for worker in requested if (search := worker.orphan_search)}
        if requested:
            found = self._context().orphans.find(searches.values(), self._own_pids())
            for worker, search in searches.items():
                worker.end_orphans(found[search.key], kill=requested[worker])

    def reap(self) -> None:
        context = self._context()
        context.orphans.reap(self._own_pids())
        context.loop.call_at("orphans", context.clock() + ORPHANS_INTERVAL_S, self.reap)

    def _own_pids(self) -> list[int]:
        main_pids = [worker.main_pid for worker in self._workers()]
        return [pid for pid in (*main_pids, self._context().reaper.pid) if pid is not None]
