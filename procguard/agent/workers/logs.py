"""Decides where the workers' stdout and stderr go: to the console, to per-worker log files, or both.

A worker's redirected streams go to ``stdout.log`` and ``stderr.log``, and its exception to ``error.json``,
all in ``LOG_DIR/RUN/attempt_N/LOCAL_RANK``. Those of earlier attempts and runs are kept.
"""

from __future__ import annotations

import errno
import os
import re
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntFlag
from pathlib import Path
from typing import Any

from procguard.errors import NodeUnfit, UsageError

STDOUT = "stdout.log"
STDERR = "stderr.log"
ERROR_FILE = "error.json"
_UNSAFE_NAME_CHARS = re.compile(r"[^A-Za-z0-9_.-]+")
_NAME_CHARS_MAX = 100
_NODE_ERRNOS = {errno.ENOSPC, errno.EIO, errno.ESTALE, errno.ENOMEM, errno.EMFILE, errno.ENFILE}
"""Errors that are specific to this node. EDQUOT is excluded, because a quota affects all nodes."""


class Std(IntFlag):
    """Selects a worker's standard streams."""

    NONE = 0
    OUT = 1
    ERR = 2
    ALL = 3

    @classmethod
    def from_str(cls, text: str) -> Std | dict[int, Std]:
        """Parse a value for all workers (``3``) or per local rank (``0:3,1:1``). Raises ``UsageError``."""
        if re.fullmatch("[0-3]", text):
            return cls(int(text))
        if re.fullmatch("[0-9]+:[0-3](,[0-9]+:[0-3])*", text):
            pairs = (pair.split(":") for pair in text.split(","))
            return {int(rank): cls(int(streams)) for rank, streams in pairs}
        raise UsageError(
            f"{text!r} is not a valid stream. Use 1 for stdout, 2 for stderr, 3 for both, 0 for none, "
            "or a list by local rank, such as 0:3,1:1"
        )


@dataclass(frozen=True)
class DefaultLogsSpecs:
    """Configures where worker output is written.

    Args:
        log_dir: Base directory. None uses a temporary directory, and ``/dev/null`` disables log files.
        redirects: Streams to write to files, for all workers or per local rank.
        tee: Streams to write to both files and the console.
        local_ranks_filter: If set, only these local ranks are shown on the console.
    """

    log_dir: str | None = None
    redirects: Std | Mapping[int, Std] = Std.NONE
    tee: Std | Mapping[int, Std] = Std.NONE
    local_ranks_filter: frozenset[int] | set[int] | None = None


@dataclass(frozen=True, slots=True)
class WorkerFiles:
    """The files of one worker in one attempt. A stream whose path is None goes to the console.

    Attributes:
        tee_files: The log files to echo to the console, keyed by 1 for stdout and 2 for stderr.
        filtered: The files that receive a copy of the lines that match ``duplicate_stdout_filters`` (key 1)
            or ``duplicate_stderr_filters`` (key 2). Set only when a torch ``LogsSpecs`` is used.
    """

    stdout: Path | None
    stderr: Path | None
    error_file: Path | None
    tee_files: Mapping[int, Path]
    filtered: Mapping[int, Path] = field(default_factory=dict)


def directory_prefix(run_id: str) -> str:
    return _UNSAFE_NAME_CHARS.sub("_", run_id)[:_NAME_CHARS_MAX]


def create_run_directory(specs: DefaultLogsSpecs, run_id: str) -> Path | None:
    """Create the run directory. Return None if log files are disabled.

    Raises:
        UsageError: the directory cannot be created.
        NodeUnfit: the failure is specific to this node, such as a full disk.
    """
    if specs.log_dir == os.devnull:
        return None
    name = directory_prefix(run_id)
    try:
        if specs.log_dir is None:
            return Path(tempfile.mkdtemp(prefix=f"procguard_{name}_"))
        base = Path(specs.log_dir).absolute()
        base.mkdir(parents=True, exist_ok=True)
        return Path(tempfile.mkdtemp(prefix=f"{name}_", dir=base))
    except OSError as error:
        # On a full disk, ``tempfile`` reports "no usable temporary directory" instead of ENOSPC.
        if specs.log_dir is None or error.errno in _NODE_ERRNOS:
            raise NodeUnfit(
                f"--log-dir: {specs.log_dir or 'the temporary directory'} cannot be used on this node "
                f"({error.strerror}). Free up space or choose another directory."
            ) from None
        raise UsageError(
            f"--log-dir: cannot create a directory in {specs.log_dir} ({error.strerror}). "
            f"Choose a writable directory, or {os.devnull} to disable log files."
        ) from None


def worker_files(
    specs: DefaultLogsSpecs, directory: Path | None, attempt: int, local_rank: int
) -> WorkerFiles:
    """Return the paths to which a worker writes in this attempt, without creating them."""
    filtered = specs.local_ranks_filter
    is_shown = not filtered or local_rank in filtered
    if directory is None:
        nowhere = None if is_shown else Path(os.devnull)
        return WorkerFiles(nowhere, nowhere, None, {})
    own = directory / f"attempt_{attempt}" / str(local_rank)
    teed = _streams_of_rank(specs.tee, local_rank)
    redirected = _streams_of_rank(specs.redirects, local_rank) | teed
    files = {Std.OUT: own / STDOUT, Std.ERR: own / STDERR}
    written = {stream: path if redirected & stream else None for stream, path in files.items()}
    if not is_shown:
        written = {stream: path or Path(os.devnull) for stream, path in written.items()}
        teed = Std.NONE
    tee_files = {int(stream): path for stream, path in files.items() if teed & stream}
    return WorkerFiles(written[Std.OUT], written[Std.ERR], own / ERROR_FILE, tee_files)


def files_from_logs_dest(destinations: Any, local_rank: int) -> WorkerFiles:
    """Convert the result of torch's ``LogsSpecs.reify()``."""

    def files(*names: str | None) -> dict[int, Path]:
        return {fd: Path(name) for fd, name in enumerate(names, 1) if name and name != os.devnull}

    stdout = destinations.stdouts.get(local_rank)
    stderr = destinations.stderrs.get(local_rank)
    return WorkerFiles(
        Path(stdout) if stdout else None,
        Path(stderr) if stderr else None,
        files(destinations.error_files.get(local_rank)).get(1),
        files(destinations.tee_stdouts.get(local_rank), destinations.tee_stderrs.get(local_rank)),
        files(getattr(destinations, "filtered_stdout", ""), getattr(destinations, "filtered_stderr", "")),
    )


def _streams_of_rank(streams: Std | Mapping[int, Std], local_rank: int) -> Std:
    return Std(int(streams if isinstance(streams, int) else streams.get(local_rank, 0)))
