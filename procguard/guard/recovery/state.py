"""The persistent state of the guard (ProcGuard's process supervisor).

It records which workers should run, the tasks (units of work) assigned to each, and the progress of a
recovery.

By default, each update blocks until it is saved, and concurrent updates are batched into one write. Readers
normally do not wait for the disk.

If writes start to fail, for example on a full disk, only the first failure raises ``StateError``. Updates are
still applied in memory, and each one retries the write. Callers can also request that a change be discarded
if it cannot be saved.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import threading
from collections.abc import Callable, Iterable, Mapping
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

from pydantic_core import from_json

from procguard.aliases import keep_old_names
from procguard.errors import StateError, UsageError
from procguard.guard.recovery import tasks
from procguard.guard.recovery.state_file import Document, StateFile, WorkerRecord, serialize
from procguard.guard.recovery.tasks import TaskTable
from procguard.process.restart_policy import RestartHistory
from procguard.system import proc

_log = logging.getLogger(__name__)

OWN_FIELDS = frozenset({"wanted", "left_out", "exhausted", "start_due", "restarts", "tasks", "worker_id"})
"""Reserved fields that ``get_worker_state`` returns in addition to the custom ones."""
NESTING_HEADROOM = 16
"""The number of JSON nesting levels to reserve for embedding a caller's value in the state file."""


class StateManager:
    """Persists a guard's worker states, tasks, and recovery progress. Thread-safe.

    Args:
        state_file: File to load and save. Its directory is created. If None, state is kept in memory only.
        auto_save: Save every change immediately. If False, only :meth:`save` and :meth:`close` write.
        boot_id: Identifies the current boot. Defaults to the kernel's boot ID.

    Raises:
        StateError: The file is unusable or was written by a newer version.
    """

    def __init__(
        self, state_file: str | Path | None = None, auto_save: bool = True, *, boot_id: str | None = None
    ) -> None:
        self._lock = threading.Lock()
        self._write_lock = threading.Lock()  # always taken before _lock, never while holding it
        self._boot_id = proc.boot_id() if boot_id is None else boot_id
        self._document = Document(boot_id=self._boot_id)
        self._changes_count = 0
        self._saved_count = 0
        self._needs_durable_write = False
        self.write_error = ""
        """Why the last write failed. Empty if it succeeded."""
        self._lock_existed = True
        self._auto_save = auto_save
        self._file = StateFile(state_file) if state_file is not None else None
        self.load()

    # --- the file

    @property
    def path(self) -> Path | None:
        """Path of the state file, or None."""
        return self._file.path if self._file else None

    @property
    def unsaved(self) -> bool:
        """Whether there are unsaved changes."""
        with self._lock:
            return self._saved_count < self._changes_count

    def lock(self) -> None:
        """Lock the state file until :meth:`close`, and reload it. Raises ``StateError`` if it is in use."""
        if self._file:
            self._file.lock()
            if not self.unsaved:
                self.load()

    def check_lock(self) -> None:
        """Log an error, once, if the lock file has been removed."""
        is_there = self._file is None or self._file.lock_exists
        if self._lock_existed and not is_there:
            assert self.path is not None
            _log.error(
                "%s: the guard's lock was removed, so it is unreachable and a second guard could start; "
                "stop it with `kill %d` and restart it",
                self.path.parent, os.getpid(),
            )  # fmt: skip
        self._lock_existed = is_there

    def load(self) -> bool:
        """Replace the in-memory state with the file's contents. Returns False if there is no valid file.

        Raises:
            StateError: The file cannot be read or was written by a newer version.
        """
        if self._file is None:
            return False
        with self._write_lock:
            found = self._file.read(self._warn_of_corrupt_file)
            if found is None:
                return False
            with self._lock:
                self._document = self._reset_after_reboot(found)
                self._saved_count = self._changes_count
        return True

    def save(self) -> None:
        """Write the state file. Raises ``StateError`` on failure."""
        with self._lock:
            self._changes_count += 1
            self._needs_durable_write = True
            change_number = self._changes_count
        self._write_up_to(change_number, always_raise=True)

    def close(self) -> None:
        """Unlock the state file. If ``auto_save`` is off, save pending changes first."""
        if self._file:
            if not self._auto_save and self.unsaved:
                try:
                    self.save()
                except StateError as error:
                    _log.error("%s; changes since the last save are lost", error)
            with self._write_lock:
                self._file.close()

    # --- the whole document

    @property
    def document(self) -> Document:
        """An immutable snapshot of the entire state."""
        with self._lock:
            return self._document

    def update(
        self, change: Callable[[Document], Document], *, durable: bool = True, later: bool = False
    ) -> Document:
        """Apply a change atomically and return the new state.

        Args:
            change: Pure function from the current document to the new one. If it raises, nothing changes.
            durable: Make the change survive a power failure.
            later: Defer saving until the next change.

        Raises:
            StateError: The change was applied in memory but not saved. If several saves fail in a row, only
                the first one raises.
        """
        with self._lock:
            changed = change(self._document)
            if changed is self._document:
                return changed
            self._document = changed
            self._changes_count += 1
            self._needs_durable_write |= durable
            change_number = self._changes_count
        if self._auto_save and not later:
            self._write_up_to(change_number, always_raise=False)
        return changed

    def update_anyway(
        self, change: Callable[[Document], Document], *, durable: bool = False, later: bool = False
    ) -> None:
        """Apply a change even if saving it fails. Unlike :meth:`update`, never raise ``StateError``."""
        with contextlib.suppress(StateError):
            self.update(change, durable=durable, later=later)

    def update_if_saved(self, change: Callable[[Document], Document]) -> Document:
        """Apply a change only if it can be saved to disk. Return the new state.

        Use this for changes that must not be lost in a crash, such as moving a task to another worker.
        Without a state file, or with ``auto_save`` off, the change is applied without being saved.

        Raises:
            StateError: The change could not be saved and was discarded.
        """
        if self._file is None or not self._auto_save:
            return self.update(change)
        with self._write_lock, self._lock:
            changed = change(self._document)
            self._write(serialize(changed), durable=True)
            self._document = changed
            self._changes_count += 1
            self._mark_saved(self._changes_count)
        return changed

    def update_worker(self, worker_id: str, *, durable: bool = True, **changes: Any) -> None:
        """Change fields of a worker's record."""

        def change(document: Document) -> Document:
            record = document.workers.get(worker_id, WorkerRecord())
            changed = replace(record, **changes)
            same = changed == record and worker_id in document.workers
            return document if same else with_workers(document, {worker_id: changed})

        self.update(change, durable=durable)

    # --- workers

    def get_worker_state(self, worker_id: str) -> dict[str, Any]:
        """Return a worker's custom fields, tasks, and recovery state. Empty for an unknown worker."""
        document = self.document
        mentioned = worker_id in document.workers or tasks.tasks_of(task_table(document), worker_id)
        return _state_of(document, worker_id) if mentioned else {}

    def worker_states(self) -> dict[str, dict[str, Any]]:
        """Return the state of every worker by worker ID."""
        document = self.document
        return {worker_id: _state_of(document, worker_id) for worker_id in document.workers}

    def update_worker_state(self, worker_id: str, **fields: Any) -> None:
        """Store custom fields for a worker.

        Raises:
            UsageError: A value is not JSON-serializable, or a field name is reserved.
            StateError: The change could not be saved.
        """
        if taken := sorted(OWN_FIELDS & fields.keys()):
            raise UsageError(f"worker {worker_id}: {taken[0]!r} is a reserved field; choose another name")
        kept = {
            name: _validated_json_copy(value, f"worker {worker_id}: {name}") for name, value in fields.items()
        }

        def change(document: Document) -> Document:
            record = document.workers.get(_validate_id(worker_id, "worker_id"), WorkerRecord())
            return with_workers(document, {worker_id: replace(record, fields={**record.fields, **kept})})

        self.update(change)

    def forget_worker(self, worker_id: str) -> None:
        """Remove a worker, and queue its tasks for the next worker that starts."""

        def change(document: Document) -> Document:
            table = task_table(document)
            moved = tasks.apply_moves(table, tasks.plan_moves(table, {worker_id}, ()))
            others = {other: record for other, record in document.workers.items() if other != worker_id}
            return with_task_table(replace(document, workers=others), moved)

        self.update(change)

    # --- tasks (updates raise StateError if the save fails, and UsageError for an invalid ID)

    def tasks(self) -> dict[str, dict[str, Any]]:
        """Return each task's ``worker_id``, ``payload``, and ``state`` (assigned, queued, or completed)."""
        return {
            task_id: {
                "worker_id": task.worker_id,
                "payload": task.payload,
                "state": _task_state(task),
            }
            for task_id, task in self.document.tasks.items()
        }

    def task_queue(self) -> list[str]:
        """Return the IDs of unassigned tasks in queue order."""
        return list(self.document.task_queue)

    def tasks_of(self, worker_id: str) -> list[str]:
        """Return a worker's task IDs in the order they were added."""
        return tasks.tasks_of(task_table(self.document), worker_id)

    def add_task(self, task_id: str, payload: Any = None, worker_id: str | None = None) -> None:
        """Add a task. The worker receives it at its next start. Without ``worker_id``, the task is queued."""
        payload = _validated_json_copy(payload, f"task {task_id}: payload")
        _validate_id(task_id, "task_id")
        if worker_id is not None:
            _validate_id(worker_id, "worker_id")
        self._update_tasks(lambda table: tasks.add(table, task_id, payload, worker_id))

    def assign_task(self, task_id: str, worker_id: str) -> None:
        """Move a task to a worker, from the queue or from another worker."""
        _validate_id(worker_id, "worker_id")
        self._update_tasks(lambda table: tasks.assign(table, task_id, worker_id))

    def enqueue_task(self, task_id: str, payload: Any = None) -> None:
        """Add an unassigned task to the queue."""
        self.add_task(task_id, payload)

    def next_task(self, worker_id: str) -> str | None:
        """Assign the first queued task to a worker. Returns its ID, or None if the queue is empty."""
        _validate_id(worker_id, "worker_id")
        given: list[str | None] = []

        def change(table: TaskTable) -> TaskTable:
            table, task_id = tasks.dequeue(table, worker_id)
            given.append(task_id)
            return table

        self._update_tasks(change)
        return given[-1]

    def complete_task(self, task_id: str) -> None:
        """Mark a task as completed, so that it is never assigned again."""
        self._update_tasks(lambda table: tasks.complete(table, task_id))

    def reassign_tasks(self, failed: str | Iterable[str], target: str) -> list[str]:
        """Move all tasks of the failed workers to ``target``, and return the task IDs.

        The failed workers must have exited. Otherwise, two workers could process the same task.
        """
        sources = {failed} if isinstance(failed, str) else set(failed)
        _validate_id(target, "target")
        if target in sources:
            raise UsageError(f"target: {target!r} is one of the failed workers; choose another worker")
        given: list[str] = []

        def change(table: TaskTable) -> TaskTable:
            moves = tasks.plan_moves(table, sources, [target])
            given[:] = [move.task_id for move in moves]
            return tasks.apply_moves(table, moves)

        self._update_tasks(change)
        return given

    # --- internals

    def _update_tasks(self, change: Callable[[TaskTable], TaskTable]) -> None:
        def changed(document: Document) -> Document:
            table = task_table(document)
            after = change(table)
            return document if after is table else with_task_table(document, after)

        self.update(changed)

    def _write_up_to(self, change: int, always_raise: bool) -> None:
        """Save the state, unless change number ``change`` is already saved.

        A failed write raises ``StateError`` if the previous write succeeded or ``always_raise`` is set.
        """
        if self._file is None:
            return
        with self._write_lock:
            with self._lock:
                if self._saved_count >= change:
                    return  # another thread's write included this change
                document = self._document
                number = self._changes_count
                durable = self._needs_durable_write
            is_first_failure = not self.write_error
            try:
                self._write(serialize(document), durable)
            except StateError as error:
                self.write_error = str(error)
                if is_first_failure:
                    _log.error("%s; continuing with the state in memory and retrying", error)
                if is_first_failure or always_raise:
                    raise
                return
            with self._lock:
                self._mark_saved(number)

    def _mark_saved(self, number: int) -> None:
        self._saved_count = number
        if number == self._changes_count:
            self._needs_durable_write = False
        if self.write_error:
            self.write_error = ""
            _log.info("%s: writable again", self.path)

    def _write(self, content: bytes, durable: bool) -> None:
        assert self._file is not None
        self._file.write(content, durable)

    def _warn_of_corrupt_file(self, new_path: Path, problem: str) -> None:
        _log.warning(
            "%s: invalid state file (%s); moved it to %s and starting with an empty state",
            self.path,
            problem,
            new_path,
        )

    def _reset_after_reboot(self, found: Document) -> Document:
        if found.boot_id == self._boot_id:
            return found
        workers = {
            # The reboot killed all workers, so schedule an immediate start for those that should run.
            # The restart history has monotonic times, which are valid only within one boot.
            worker_id: replace(
                record,
                start_due=0.0 if record.wanted and not record.left_out else None,
                restarts=RestartHistory(),
            )
            for worker_id, record in found.workers.items()
        }
        return replace(found, boot_id=self._boot_id, workers=workers)


def task_table(document: Document) -> TaskTable:
    return TaskTable(document.tasks, document.task_queue)


def with_task_table(document: Document, table: TaskTable) -> Document:
    return replace(document, tasks=table.tasks, task_queue=table.queue)


def with_workers(document: Document, changed: Mapping[str, WorkerRecord]) -> Document:
    return replace(document, workers={**document.workers, **changed})


def _task_state(task: tasks.Task) -> str:
    if task.completed:
        return "completed"
    return "assigned" if task.worker_id else "queued"


def _state_of(document: Document, worker_id: str) -> dict[str, Any]:
    record = document.workers.get(worker_id, WorkerRecord())
    return {
        **deepcopy(dict(record.fields)),
        "worker_id": worker_id,
        "wanted": record.wanted,
        "left_out": record.left_out,
        "exhausted": record.exhausted,
        "start_due": record.start_due,
        "restarts": len(record.restarts.due),
        "tasks": tasks.tasks_of(task_table(document), worker_id),
    }


def _validated_json_copy(value: Any, what: str) -> Any:
    try:
        text = json.dumps(value, allow_nan=False)
        from_json("[" * NESTING_HEADROOM + text + "]" * NESTING_HEADROOM)
    except (TypeError, ValueError, RecursionError) as error:
        raise UsageError(f"{what}: {_short_repr(value)} is not JSON-serializable ({error})") from None
    return from_json(text)


def _validate_id(value: Any, what: str) -> str:
    if not isinstance(value, str) or not value or not value.isprintable():
        raise UsageError(
            f"{what}: {_short_repr(value)} is not a valid name; use a non-empty printable string"
        )
    return value


def _short_repr(value: Any) -> str:
    try:
        text = repr(value)
    except RecursionError:
        return "the value"
    return text if len(text) <= 60 else text[:60] + "..."


keep_old_names(__name__)
