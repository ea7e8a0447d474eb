"""Continues the runs of ``SummaryWriter``, from PyTorch or tensorboardX. Each process adds an event file.

``scope.patch`` calls each wrapper below with the job's ``Runs`` and the original method. ``runs.ledger``
remembers the job's directories and event files across restarts. A new writer reads the earlier files, and
drops each event whose step and tags they already have, so that the steps that a restart repeats appear once.
The package's ``__init__`` calls the ``patch_*`` functions.
"""

from __future__ import annotations

import os
import struct
import time
import weakref
from collections.abc import Hashable, Iterator
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import Any

from procguard.adapters.auto.trackers.errors import tolerating_errors
from procguard.adapters.auto.trackers.ledger import absolute
from procguard.adapters.auto.trackers.runs import Runs
from procguard.adapters.auto.trackers.scope import Method, scope

TRACKER = "TensorBoard"
HEADER = struct.Struct("<Q4x")
CHECKSUM_BYTES = 4
"""A TFRecord is its length and its content, each followed by a checksum."""
DRAIN_TIMEOUT_S = 1.0


def patch_writers(module: Any) -> None:
    scope.patch(module.SummaryWriter, "__init__", _keep_default_directory)
    scope.patch(module.FileWriter, "__init__", partial(_open, module.event_pb2.Event))
    scope.patch(module.FileWriter, "add_event", _add_event)


def patch_transformers(module: Any) -> None:
    if hasattr(module, "default_logdir"):  # its module depends on the version
        scope.patch(module, "default_logdir", _keep_trainer_directory)


def _keep_trainer_directory(runs: Runs, original: Method, *args: Any, **kwargs: Any) -> Any:
    """Return the default log directory that Transformers chose in the job's first process.

    Its name has the time and the host. Only rank 0 writes to it.
    """
    if runs.ledger.rank != "0":
        return original(*args, **kwargs)
    return runs.ledger.first_value(runs.ledger.next_key("Trainer directory"), original(*args, **kwargs))


def _keep_default_directory(runs: Runs, original: Method, writer: Any, *args: Any, **kwargs: Any) -> None:
    """Create a ``SummaryWriter``. Without a directory, it reuses the one from before the restart."""
    if args or kwargs.get("log_dir") or kwargs.get("logdir"):
        original(writer, *args, **kwargs)
        return
    key = runs.ledger.next_run_key(f"SummaryWriter directory {kwargs.get('comment', '')}")
    original(writer, **kwargs | {"log_dir": runs.ledger.get(key)})
    with tolerating_errors(TRACKER):
        runs.ledger.set(key, getattr(writer, "log_dir", None) or writer.logdir)
        reference = weakref.ref(writer)
        # ``close()`` clears ``all_writers``. After a resume, a new writer must not continue a closed one.
        runs.has_ended[key] = lambda: getattr(reference(), "all_writers", None) is None


def _open(event_type: Any, runs: Runs, original: Method, writer: Any, *args: Any, **kwargs: Any) -> None:
    """Create a ``FileWriter``, and load the history of the job's earlier files in its directory."""
    original(writer, *args, **kwargs)
    with tolerating_errors(TRACKER):
        path = absolute(getattr(writer.event_writer, "_ev_writer", writer.event_writer)._file_name)
        directory = os.path.dirname(path)
        earlier = [
            event_file
            for event_file in runs.ledger.files(TRACKER)
            if os.path.dirname(event_file) == directory
        ]
        runs.ledger.add_file(TRACKER, path)
        # A resume does not repeat the steps before its snapshot, so their events must be on disk.
        runs.flush_before_snapshot[writer] = _flush
        runs.history_by_writer[writer] = runs.history(
            f"{TRACKER} {directory}", _identities_in(earlier, event_type)
        )


def _add_event(
    runs: Runs, original: Method, writer: Any, event: Any, step: Any = None, *args: Any, **kwargs: Any
) -> Any:
    with tolerating_errors(TRACKER):
        if history := runs.history_by_writer.get(writer):
            if event.HasField("session_log"):  # the script's ``purge_step`` hides the earlier entries
                del runs.history_by_writer[writer]
            elif event.summary.value and not runs.is_new(history, _identity(event, step)):
                return None
    return original(writer, event, step, *args, **kwargs)


def _identity(event: Any, step: Any = None) -> Hashable:
    return event.step if step is None else int(step), *(value.tag for value in event.summary.value)


def _identities_in(paths: list[str], event_type: Any) -> Iterator[Hashable]:
    for path in paths:
        for record in _records_in(path):
            event = event_type.FromString(record)
            if event.summary.value:
                yield _identity(event)


def _records_in(path: str) -> Iterator[bytes]:
    files, path = import_module("fsspec.core").url_to_fs(path)
    with suppress(FileNotFoundError), files.open(path, "rb") as file:
        while len(header := file.read(HEADER.size)) == HEADER.size:
            (length,) = HEADER.unpack(header)
            record = file.read(length + CHECKSUM_BYTES)
            if len(record) == length + CHECKSUM_BYTES:
                yield record[:length]


def _flush(writer: Any) -> None:
    queue = getattr(writer.event_writer, "_event_queue", None)  # tensorboardX does not flush its queue
    deadline = time.monotonic() + DRAIN_TIMEOUT_S
    while queue is not None and queue.qsize() and time.monotonic() < deadline:
        time.sleep(0.001)
    with suppress(OSError):  # the script has closed the writer, or gets this error itself
        writer.flush()
