"""Lets the launcher learn a checkpoint directory that only the training script specifies.

A worker names the directory to its snapshot server, which writes it to the *directory report*, a file whose
path is in an environment variable. The launcher's ``Recorder`` then keeps the job's report in that directory.

After it has named the directory, a worker waits for a marker next to that file (see
``snapshots.server.client``). That gives ``HostingThread`` time to check in the directory whether the job's
lighthouse has moved to another node.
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
    """Yield a recorder for the workers that are started within this context.

    Every node has a recorder, but only one stores the report. ``is_writer`` returns whether this node does.
    """
    with ExitStack() as stack:
        # A ``HostingThread`` sets the environment variable and creates the marker itself. Without that
        # thread, the workers have nothing to wait for, so the marker exists from the start.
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
