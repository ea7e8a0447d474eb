"""A worker that is a function: how it gets to its process, and what it returns from there.

It runs in a fresh interpreter, as with ``multiprocessing`` and its ``spawn``: the module where it stands is
imported there, also if that is the program itself. So a program that starts workers does so under ``if
__name__ == "__main__":``.

Function, arguments and results are pickled, as ``multiprocessing`` does it: between a process and
the children that it has started itself, in a folder that only its user can enter. Nothing that came over a
network is.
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
"""Standard library first: where ProcGuard is, the program that started us may have found out by itself."""

_SPAWNING: Any = SimpleNamespace(duplicate_for_child=lambda fd: fd, DupFd=resource_sharer.DupFd)
"""Queues and locks can be pickled only while a process is being spawned. This takes the place of that
process, and has the worker fetch their file descriptors from the agent."""


class FunctionCall:
    """One function for all workers of a run.

    Args:
        folder: a private one.
    """

    def __init__(
        self, folder: Path, function: Callable[..., Any], arguments: Mapping[int, Sequence[Any]]
    ) -> None:
        self._folder, self._function, self._arguments = folder, function, arguments
        preparation = spawn.get_preparation_data("worker")
        preparation["authkey"] = preparation["authkey"].hex()
        (folder / "prepare.json").write_text(json.dumps(preparation), encoding="utf-8")

    def command(self, local_rank: int) -> list[str]:
        """Prepare one start of this worker. Raises ``UsageError`` if the call cannot be pickled."""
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
        (self._folder / f"call_{local_rank}").write_bytes(content)
        self._result(local_rank).unlink(missing_ok=True)
        return [sys.executable, "-u", "-c", PROGRAM, str(self._folder), str(local_rank)]

    def result(self, local_rank: int) -> Any:
        """What the function has returned there; None if its process ended without returning."""
        path = self._result(local_rank)
        return pickle.loads(path.read_bytes()) if path.exists() else None

    def _result(self, local_rank: int) -> Path:
        return self._folder / f"result_{local_rank}"


def run(folder: str, local_rank: int) -> None:
    """In the worker's process: call the function."""
    function, arguments = record(pickle.loads)(Path(folder, f"call_{local_rank}").read_bytes())
    try:
        result = record(function)(*arguments)
    except SystemExit as error:
        if error.code not in (0, None):
            raise
        result = None
    replace_file(Path(folder, f"result_{local_rank}"), record(pickle.dumps)(result))
