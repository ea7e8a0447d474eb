"""Keeps ``DataLoader`` workers alive when a scheduler sends SIGTERM to every process of a node.

The step that a preemption saves still needs its batches, and PyTorch raises as soon as any worker dies.
"""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial, wraps
from multiprocessing import parent_process
from multiprocessing.process import BaseProcess
from typing import Any

from torch.utils.data import dataloader

from procguard.containment import error_log
from procguard.containment.causes import must_propagate
from procguard.process import fork_server

POLL_S = 0.25


@contextmanager
def _best_effort() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if must_propagate(error):
            raise
        error_log.record(error, "loaders", "a SIGTERM to a loader's workers may cost steps")


@cache
@_best_effort()
def protect_all_workers() -> None:
    """From now on, start the workers of every loader with ``initialize_worker``."""
    kind: Any = dataloader._MultiProcessingDataLoaderIter
    original = kind.__init__

    @wraps(original)
    def start_workers(iterator: Any, loader: Any, *args: Any, **kwargs: Any) -> None:
        protect_fork_server()
        given = loader.worker_init_fn
        vars(loader)["worker_init_fn"] = partial(initialize_worker, given)
        try:
            original(iterator, loader, *args, **kwargs)
        finally:
            vars(loader)["worker_init_fn"] = given

    kind.__init__ = start_workers


@_best_effort()
def protect_fork_server() -> None:
    fork_server.protect()
    # The workers need this package. If the script does not import it, each would do so in every epoch.
    fork_server.preload(__name__)


def initialize_worker(initialize: Callable[[int], None] | None, worker: int) -> None:
    """Ignore SIGTERM unless it comes from the training process. Then call the script's ``initialize``."""
    if (parent := parent_process()) is not None:
        with _best_effort(), ExitStack() as on_error:
            # Block SIGTERM, so that ``sigtimedwait`` can receive it along with the sender's PID.
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
            on_error.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
            threading.Thread(target=_await_parent, args=(parent, os.getppid()), daemon=True).start()
            _unblock_in_subprocesses()
            on_error.pop_all()
    if initialize is not None:
        initialize(worker)


def _unblock_in_subprocesses() -> None:
    """A dataset may terminate a program that it has started, which would inherit the blocked signal."""
    os.register_at_fork(after_in_child=partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, {signal.SIGTERM}))
    # These run no fork handlers.
    for owner, name in (
        (subprocess.Popen, "__init__"),
        (os, "system"),
        (os, "posix_spawn"),
        (os, "posix_spawnp"),
    ):
        setattr(owner, name, _sigterm_unblocked()(getattr(owner, name)))


@contextmanager
def _sigterm_unblocked() -> Iterator[None]:
    mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _await_parent(parent: BaseProcess, started_by: int) -> None:
    """Exit this worker when the training process sends it SIGTERM.

    Exit with the training process too, because the launcher would wait for an orphan before a restart.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # they are for the main thread
    # A fork server outlives the training process while it has children.
    while os.getppid() == started_by and parent.is_alive():
        received = signal.sigtimedwait({signal.SIGTERM}, POLL_S)
        if received is not None and received.si_pid == parent.pid:
            break
    os._exit(0)
