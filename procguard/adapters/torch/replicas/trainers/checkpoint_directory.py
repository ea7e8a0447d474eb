"""Stages a framework's checkpoint and renames it, so that several replicas can save to the same path."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import torch.distributed as dist

from procguard.adapters.torch.replicas.data.elastic_loader import ElasticLoader
from procguard.adapters.torch.replicas.trainers.checkpoint_writer import exists_uncached
from procguard.client.manager import Manager
from procguard.system.files import exists, is_dir

MANAGER_FILE = "procguard_state.json"
DATA_FILE = "procguard_data.json"
"""The position of a streaming loader. Map-style datasets do not need this file."""


@contextmanager
def staged(
    manager: Manager, loader: ElasticLoader, target: Path, *, all_ranks: bool, keep_other_files: bool = False
) -> Iterator[Path]:
    """Yield a staging directory to write a checkpoint to. On success, move it to ``target``.

    Args:
        all_ranks: True if every rank of the replica calls this function, False if only one does.
        keep_other_files: preserve unrelated files in ``target``. If there are any, the checkpoint is moved
            file by file, which is not atomic.
    """
    staging = target.parent / f".procguard-{manager.replica_id()}"
    leads = not all_ranks or dist.get_rank() == 0
    barrier = dist.barrier if all_ranks else lambda: None
    if leads:
        shutil.rmtree(staging, ignore_errors=True)  # clean up after an interrupted save
    barrier()
    try:
        yield staging / target.name
        barrier()
        if leads:
            _publish(manager, loader, staging / target.name, target, keep_other_files)
    finally:
        if leads:
            shutil.rmtree(staging, ignore_errors=True)
    barrier()


def is_complete(manager: Manager, target: Path) -> bool:
    """Return whether a directory holds a checkpoint of the current step."""
    path = target / MANAGER_FILE
    return exists_uncached(target) and exists(path) and path.read_text() == json.dumps(manager.state_dict())


def resume(manager: Manager, saved: dict[str, int]) -> None:
    """Load a saved ``Manager.state_dict``, and heal from a running peer even if it is at the same step.

    A checkpoint omits some state, such as which layers the framework's callbacks have unfrozen.
    """
    manager.load_state_dict(saved)
    manager.distrust_state()


def resume_from(manager: Manager, loader: ElasticLoader, target: Path) -> bool:
    """Restore the step and the data position. Returns False if ProcGuard did not write the checkpoint."""
    counters = target / MANAGER_FILE
    position = target / DATA_FILE
    if exists(counters):
        resume(manager, json.loads(counters.read_text()))
    loader.load_state_dict(json.loads(position.read_text()) if exists(position) else {})
    return exists(counters)


def _publish(
    manager: Manager, loader: ElasticLoader, checkpoint: Path, target: Path, keep_other_files: bool
) -> None:
    """Add ProcGuard's files to a staged checkpoint and move it, unless a peer has already done that."""
    (checkpoint / MANAGER_FILE).write_text(json.dumps(manager.state_dict()))
    if position := loader.state_dict():
        (checkpoint / DATA_FILE).write_text(json.dumps(position))
    if is_complete(manager, target):
        return
    names = os.listdir(checkpoint)
    if keep_other_files and is_dir(target) and not {*os.listdir(target)} <= {*names}:
        # MANAGER_FILE marks the checkpoint as complete, so move it last.
        for name in sorted(names, key=MANAGER_FILE.__eq__):
            _replace(checkpoint / name, target / name)
        return
    try:
        _replace(checkpoint, target)
    except OSError:
        if not is_complete(manager, target):  # losing the race to another replica is not an error
            raise


def _replace(source: Path, target: Path) -> None:
    # A rename cannot replace a directory that has files. Move the old one into the staging directory, with
    # which it is deleted.
    if is_dir(source):
        with suppress(FileNotFoundError):
            os.replace(target, source.with_name(f"{source.name}.replaced"))
    os.replace(source, target)
