"""Keeps the dataset shards of one rank open, and prefetches their samples in worker processes.

``StreamSource`` calls ``seek`` and then ``read`` for each shard of a stream that a step needs. A shard is
read in *blocks* of consecutive samples. A ``Cursor`` names a block, an offset in it, and the dataset's state
at the block's start, from which any process can reopen the shard.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Collection
from concurrent.futures import BrokenExecutor, Future, ProcessPoolExecutor
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field
from multiprocessing.reduction import ForkingPickler
from multiprocessing.util import Finalize
from typing import Any

import torch
from torch.multiprocessing.reductions import reduce_tensor
from torch.utils.data import DataLoader

from procguard.adapters.torch.replicas.data.shards import Block, Shards, ShardStream
from procguard.adapters.torch.replicas.data.stream_plan import Cursor

PARENT_POLL_S = 1.0
EXIT_PRIORITY = 20
"""Higher than that with which ``multiprocessing`` closes the executor's queues."""
Key = tuple[int, int]
"""``(epoch, index into that epoch's shard order)``."""


class ShardReaders:
    """The open shards of one rank.

    Each open shard is read by one worker process, or by this process if ``num_workers`` is 0.
    """

    def __init__(self, shards: Shards, loader: DataLoader[Any]) -> None:
        self._shards = shards
        self._loader = loader
        self._open: dict[Key, _OpenShard] = {}
        self._workers: dict[int, _WorkerProcess] = {}

    def is_open_at(self, epoch: int, cursor: Cursor) -> bool:
        shard = self._open.get((epoch, cursor.shard))
        return shard is not None and (cursor.block in shard.blocks or cursor.block == shard.next_block)

    def seek(self, epoch: int, cursor: Cursor) -> None:
        """Start reading at a cursor, and release the blocks before it."""
        key = epoch, cursor.shard
        if key in self._open and not self.is_open_at(epoch, cursor):
            self._close(key)
        if key not in self._open:
            self._open[key] = self._open_shard(epoch, cursor)
        shard = self._open[key]
        shard.blocks = {number: block for number, block in shard.blocks.items() if number >= cursor.block}
        shard.request(cursor.block)

    def read(self, epoch: int, cursor: Cursor, count: int) -> tuple[list[tuple[int, Any]], Cursor | None]:
        """After ``seek``, return up to ``count`` indexed samples, and the new cursor or None at the end."""
        shard = self._open[epoch, cursor.shard]
        found = list[tuple[int, Any]]()
        while True:
            block = shard.block(cursor.block, self._loader.timeout or None)
            end = min(len(block.samples), cursor.offset + count - len(found))
            found += zip(block.indices[cursor.offset : end], block.samples[cursor.offset : end], strict=True)
            if end < len(block.samples):
                return found, cursor._replace(offset=end)
            # A block without a state is the last of its shard.
            if not block.state:
                return found, None
            cursor = Cursor(cursor.shard, cursor.block + 1, 0, block.state)

    def keep_only(self, keys: Collection[Key]) -> None:
        for key in self._open.keys() - keys:
            self._close(key)

    def reset(self) -> None:
        self._open.clear()
        for worker in self._workers.values():
            worker.kill()
        self._workers.clear()

    def _open_shard(self, epoch: int, cursor: Cursor) -> _OpenShard:
        """Open a shard in the worker that has the fewest, and start that worker if necessary."""
        loader = self._loader
        key = (epoch, cursor.shard)
        size = self._shards.block_size
        if not loader.num_workers:
            stream = ShardStream(self._shards, *key, cursor.block, cursor.state)
            return _OpenShard(lambda _: stream.read(size), cursor.block, prefetch_blocks=0, worker=None)
        load = Counter(shard.worker for shard in self._open.values())
        number = min(range(loader.num_workers), key=load.__getitem__)
        if number not in self._workers:
            context = loader.multiprocessing_context or multiprocessing.get_context()
            arguments = self._shards, number, loader.worker_init_fn
            self._workers[number] = _WorkerProcess(context, arguments)
        worker = self._workers[number].executor
        prefetch_blocks = -(-(loader.prefetch_factor or 1) * (loader.batch_size or 1) // size)

        def request(block: int) -> Future[Block]:
            # The first request opens the shard at the cursor. With None, the worker reads its next block.
            return worker.submit(_read_in_worker, key, cursor if block == cursor.block else None)

        return _OpenShard(request, cursor.block, prefetch_blocks, number)

    def _close(self, key: Key) -> None:
        if (number := self._open.pop(key).worker) is not None:
            with suppress(BrokenExecutor):  # the next read reports the dead worker
                self._workers[number].executor.submit(_close_in_worker, key)


class _WorkerProcess:
    """An executor with one daemon process. Any other would hang a ``multiprocessing`` trainer at exit."""

    def __init__(self, context: Any, arguments: tuple[Any, ...]) -> None:
        created: list[Any] = []

        def create(*args: Any, **kwargs: Any) -> Any:
            created.append(context.Process(*args, **kwargs, daemon=True))
            return created[-1]

        daemonic = copy(context)
        daemonic.Process = create
        self._created = created
        self.executor = ProcessPoolExecutor(1, daemonic, _start_worker, arguments)
        self._at_exit = Finalize(None, _stop_at_exit, (weakref.ref(self),), exitpriority=EXIT_PRIORITY)

    def kill_and_wait(self) -> None:
        self._kill_process()
        self.executor.shutdown()

    def kill(self) -> None:
        self._at_exit.cancel()
        self.executor.shutdown(wait=False)
        self._kill_process()

    def _kill_process(self) -> None:
        for process in self._created:
            if process.pid is not None:  # it fails to start if its dataset cannot be pickled
                process.kill()


def _stop_at_exit(reference: weakref.ref[_WorkerProcess]) -> None:
    """Stop a worker before a ``multiprocessing`` trainer terminates its daemons.

    The executor would otherwise close a pipe while Python's exit writes to it, which makes the exit code 1.
    """
    if (worker := reference()) is not None:
        worker.kill_and_wait()


@dataclass
class _OpenShard:
    """The requested blocks of one shard, by number. ``fetch`` must be called in the blocks' order."""

    fetch: Callable[[int], Block | Future[Block]]
    next_block: int
    prefetch_blocks: int
    worker: int | None
    blocks: dict[int, Block | Future[Block]] = field(default_factory=dict)

    def request(self, number: int) -> None:
        while self.next_block <= number + self.prefetch_blocks:
            self.blocks[self.next_block] = self.fetch(self.next_block)
            self.next_block += 1

    def block(self, number: int, timeout_s: float | None) -> Block:
        self.request(number)
        block = self.blocks[number]
        return block.result(timeout_s) if isinstance(block, Future) else block


class _Worker:
    """The global state of a worker process. The functions below run there."""

    shards: Shards
    streams: dict[Key, ShardStream]
    initialize: Callable[[], None] | None = None


_worker = _Worker()


def _start_worker(shards: Shards, number: int, worker_init_fn: Callable[[int], None] | None) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    torch.set_num_threads(1)
    ForkingPickler.register(torch.Tensor, _reduce_tensor)
    threading.Thread(target=_exit_with_parent, args=(os.getppid(),), daemon=True).start()
    _worker.shards = shards
    _worker.streams = {}
    if worker_init_fn is not None:  # called on the first read, so that the trainer sees its exceptions
        _worker.initialize = lambda: worker_init_fn(number)


def _exit_with_parent(started_by: int) -> None:
    trainer = multiprocessing.parent_process()
    assert trainer is not None
    # A fork server outlives the trainer while it has children.
    while os.getppid() == started_by and trainer.is_alive():
        time.sleep(PARENT_POLL_S)
    os._exit(0)


def _read_in_worker(key: Key, start: Cursor | None) -> Block:
    initialize = _worker.initialize
    _worker.initialize = None
    if initialize is not None:
        initialize()
    if start is not None:
        _worker.streams[key] = ShardStream(_worker.shards, *key, start.block, start.state)
    return _worker.streams[key].read(_worker.shards.block_size)


def _close_in_worker(key: Key) -> None:
    _worker.streams.pop(key, None)


def _reduce_tensor(tensor: torch.Tensor) -> Any:
    """Pickle a tensor by value. By default, torch uses shared memory and a file descriptor per tensor."""
    try:
        return torch.from_numpy, (tensor.numpy().copy(),)
    except (TypeError, RuntimeError):  # NumPy lacks this dtype or layout
        return reduce_tensor(tensor)
