"""The one directory on each node that holds the temporary files of a ``procguard-run`` command.

``TMPDIR`` stays unchanged, because scripts keep caches there that later launches reuse.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from procguard.agent.workers import cleanup_program
from procguard.containment import error_log
from procguard.env import LAUNCH_DIRECTORY, NARRATED


@contextmanager
def launch_directory() -> Iterator[None]:
    """Make ``tempfile`` use a new directory. An inherited one may be deleted before this launch ends."""
    with ExitStack() as stack:
        stack.callback(setattr, tempfile, "tempdir", tempfile.tempdir)
        with suppress(OSError):  # each user of temporary files reports what is unavailable without them
            tempfile.tempdir = _create(stack)
        yield


def _create(stack: ExitStack) -> str:
    """Create the directory, and a process that removes it if the launcher is killed.

    That process waits for its stdin to close. On a normal exit, ``stack`` kills it and removes the directory.
    """
    path = os.path.abspath(tempfile.mkdtemp(prefix="procguard_"))
    stack.callback(cleanup_program.remove, Path(path))
    # With its own session and without process tags, it survives a kill of the launcher's group or tree.
    cleaner = subprocess.Popen(
        [sys.executable, "-I", "-S", cleanup_program.__file__, path],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        cwd="/",
        env={name: value for name, value in os.environ.items() if name == "LD_LIBRARY_PATH"},
        start_new_session=True,
    )
    stack.callback(stack.enter_context(cleaner).kill)
    # If inherited, this would tell the workers that an enclosing launcher prints their failures.
    os.environ.pop(NARRATED.name, None)
    os.environ[LAUNCH_DIRECTORY.name] = path
    stack.callback(os.environ.pop, LAUNCH_DIRECTORY.name, None)
    stack.callback(error_log.lines_by_part)  # reads the other processes' notes while they exist
    return path
