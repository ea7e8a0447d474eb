"""Lets the launcher learn a checkpoint directory that only the training script specifies.

The workers write it to the *directory report*, a file whose path they get in an environment variable. A
marker next to that file allows them to begin training. The launcher records the job in the directory.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from procguard.env import DIRECTORY_REPORT
from procguard.report.recorder import Recorder
from procguard.snapshots.server.messages import READY_SUFFIX


class ReportedDirectory:
    """The checkpoint directory that the workers have named in ``report``, or else that of the launcher."""

    def __init__(self, default: str, report: Path) -> None:
        self._directory = default
        self._report = report

    def read(self) -> str:
        with suppress(OSError):
            self._directory = os.fsdecode(self._report.read_bytes())
        return self._directory


@contextmanager
def recording(directory: str, is_writer: Callable[[], bool]) -> Iterator[Recorder]:
    """Yield a recorder for the workers that are started within this context."""
    with ExitStack() as stack:
        if not isinstance(report := DIRECTORY_REPORT.read(os.environ), Path):
            files = TemporaryDirectory(prefix="procguard_report_", ignore_cleanup_errors=True)
            report = Path(stack.enter_context(files), "directory")
            report.with_suffix(READY_SUFFIX).touch()
            stack.enter_context(set_variable(DIRECTORY_REPORT.name, str(report)))
        yield stack.enter_context(closing(Recorder(ReportedDirectory(directory, report).read, is_writer)))


@contextmanager
def set_variable(name: str, value: str) -> Iterator[None]:
    """Set an environment variable for the processes that are started within this context."""
    before = os.environ.get(name)
    os.environ[name] = value
    try:
        yield
    finally:
        if before is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = before
