"""Runs a Python function in each worker process and retrieves its return value, for ``elastic_launch``.

As with the ``spawn`` start method of ``multiprocessing``, each worker is a new interpreter that imports the
main script. The script therefore needs an ``if __name__ == "__main__":`` guard.

Pickle is safe here: the data only passes between the launcher and its own children, through a directory that
no other user can access.
"""

from __future__ import annotations

import json
import pickle  # noqa: TID251 - only data from this program is unpickled
import sys
from collections.abc import Callable, Mapping, Sequence
from multiprocessing import context, reduction, resource_sharer, spawn
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from procguard.agent.workers.error_files import record
from procguard.errors import UsageError
from procguard.system.files import exists, replace_file

BOOTSTRAP_CODE = (
    "import json, sys; from multiprocessing import spawn; folder, rank = sys.argv[1:]; "
    "setup = json.load(open(folder + '/prepare.json')); "
    "spawn.prepare({**setup, 'authkey': bytes.fromhex(setup['authkey'])}); "
    "from procguard.agent.workers.function_call import run; run(folder, int(rank))"
)
"""Restores the parent's ``sys.path`` before importing ProcGuard, which may not be importable otherwise."""

_FAKE_POPEN: Any = SimpleNamespace(duplicate_for_child=lambda fd: fd, DupFd=resource_sharer.DupFd)
"""``multiprocessing`` refuses to pickle queues and locks unless a ``Popen`` is spawning a process.

This object stands in for that ``Popen``. The worker fetches any file descriptors from the launcher through
``multiprocessing.resource_sharer``.
"""


class FunctionCall:
    """Passes a function to the workers, and their results back, through files in a private ``directory``."""

    def __init__(
        self, directory: Path, function: Callable[..., Any], arguments: Mapping[int, Sequence[Any]]
    ) -> None:
        self._directory = directory
        self._function = function
        self._arguments = arguments
        preparation = spawn.get_preparation_data("worker")
        preparation["authkey"] = preparation["authkey"].hex()
        (directory / "prepare.json").write_text(json.dumps(preparation), encoding="utf-8")

    def command(self, local_rank: int) -> list[str]:
        """Pickle the call and return the worker's command line. Raises ``UsageError`` if pickling fails."""
        context.set_spawning_popen(_FAKE_POPEN)
        try:
            content = reduction.ForkingPickler.dumps((self._function, tuple(self._arguments[local_rank])))
        except Exception as error:  # noqa: BLE001 - __reduce__ can raise anything
            name = getattr(self._function, "__qualname__", self._function)
            raise UsageError(
                f"{name} cannot be sent to a worker ({error}). Use a module-level function and picklable "
                "arguments, and create queues and locks with multiprocessing.get_context('spawn')."
            ) from None
        finally:
            context.set_spawning_popen(None)
        (self._directory / f"call_{local_rank}").write_bytes(content)
        self._result_path(local_rank).unlink(missing_ok=True)
        return [sys.executable, "-u", "-c", BOOTSTRAP_CODE, str(self._directory), str(local_rank)]

    def result(self, local_rank: int) -> Any:
        """Return the worker's return value, or None if it exited before the function returned."""
        path = self._result_path(local_rank)
        return pickle.loads(path.read_bytes()) if exists(path) else None

    def _result_path(self, local_rank: int) -> Path:
        return self._directory / f"result_{local_rank}"


def run(directory: str, local_rank: int) -> None:
    """The entry point of the worker process.

    ``record`` writes an exception to the worker's error file, from which the launcher reports it.
    """
    function, arguments = record(pickle.loads)(Path(directory, f"call_{local_rank}").read_bytes())
    try:
        result = record(function)(*arguments)
    except SystemExit as error:
        if error.code not in (0, None):
            raise
        result = None
    replace_file(Path(directory, f"result_{local_rank}"), record(pickle.dumps)(result))
