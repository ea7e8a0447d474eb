"""Runs a function as a worker: passes it to the worker process, and retrieves its return value.

As with the ``spawn`` method of ``multiprocessing``, the function runs in a new interpreter, which imports its
module even if that is the main script. The script must therefore start workers under ``if __name__ ==
"__main__":``.

The function, its arguments and its results are pickled, but only between the agent and its own children,
through a directory that is private to the user. Data from the network is never unpickled.
"""

from __future__ import annotations

import json
import pickle  # noqa: TID251 - see above: both sides are the same program of the same user
import sys
from collections.abc import Callable, Mapping, Sequence
from multiprocessing import context, reduction, resource_sharer, spawn
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from procguard.agent.files.error_files import record
from procguard.errors import UsageError
from procguard.system.files import replace_file

PROGRAM = (
    "import json, sys; from multiprocessing import spawn; folder, rank = sys.argv[1:]; "
    "setup = json.load(open(folder + '/prepare.json')); "
    "spawn.prepare({**setup, 'authkey': bytes.fromhex(setup['authkey'])}); "
    "from procguard.agent.function_call import run; run(folder, int(rank))"
)
"""The worker's startup code.

It restores the parent's ``sys.path`` first, because ProcGuard may be importable only through that path.
"""

_SPAWNING: Any = SimpleNamespace(duplicate_for_child=lambda fd: fd, DupFd=resource_sharer.DupFd)
"""A substitute for the ``Popen`` object of ``multiprocessing``, used while the call is pickled.

``multiprocessing`` pickles queues and locks only while it has such an object. This substitute makes the
worker fetch the file descriptors of queues and locks from the agent.
"""


class FunctionCall:
    """The function that all workers of a run call.

    Args:
        directory: a directory that is private to the user.
        arguments: the function's positional arguments for each local rank.
    """

    def __init__(
        self, directory: Path, function: Callable[..., Any], arguments: Mapping[int, Sequence[Any]]
    ) -> None:
        self._directory, self._function, self._arguments = directory, function, arguments
        preparation = spawn.get_preparation_data("worker")
        preparation["authkey"] = preparation["authkey"].hex()
        (directory / "prepare.json").write_text(json.dumps(preparation), encoding="utf-8")

    def command(self, local_rank: int) -> list[str]:
        """Save the call and return the worker's command line. Raises ``UsageError`` if pickling fails."""
        context.set_spawning_popen(_SPAWNING)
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
        self._result(local_rank).unlink(missing_ok=True)
        return [sys.executable, "-u", "-c", PROGRAM, str(self._directory), str(local_rank)]

    def result(self, local_rank: int) -> Any:
        """Return the function's result in this worker, or None if the process exited without returning."""
        path = self._result(local_rank)
        return pickle.loads(path.read_bytes()) if path.exists() else None

    def _result(self, local_rank: int) -> Path:
        return self._directory / f"result_{local_rank}"


def run(directory: str, local_rank: int) -> None:
    """Call the function. This runs in the worker process."""
    function, arguments = record(pickle.loads)(Path(directory, f"call_{local_rank}").read_bytes())
    try:
        result = record(function)(*arguments)
    except SystemExit as error:
        if error.code not in (0, None):
            raise
        result = None
    replace_file(Path(directory, f"result_{local_rank}"), record(pickle.dumps)(result))
