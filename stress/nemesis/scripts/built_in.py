"""The ``prepare()`` loop with ``checkpoint_dir``, and without checkpoint code of its own."""

from __future__ import annotations

import sys
from typing import Any

from procguard.adapters.torch.checkpointing import buffers
from procguard.snapshots import dcp_files
from stress.nemesis.directory import Point
from stress.nemesis.scripts.prepared import Trainer
from stress.nemesis.worker import Worker

CHECKPOINT_EVERY = 4


class BuiltIn(Trainer):
    """A trainer that uses built-in checkpoints, with a snapshot in every step."""

    def options(self) -> dict[str, Any]:
        directory = self.worker.directory.checkpoints
        every = {"checkpoint_every": CHECKPOINT_EVERY, "snapshot_every": 1}
        return super().options() | {"checkpoint_dir": directory, **every}

    def resume(self) -> None:
        """Do nothing, because ``prepare()`` has already resumed."""

    def save(self) -> None:
        """Do nothing, because the Manager writes the checkpoints."""


def inject_after(worker: Worker, point: Point, owner: Any, name: str) -> None:
    """Patch ``owner.name`` so that each call is followed by any fault order for ``point``."""
    function = getattr(owner, name)

    def call(*arguments: Any) -> Any:
        result = function(*arguments)
        worker.inject_ordered_fault(point)
        return result

    setattr(owner, name, call)


if __name__ == "__main__":
    own = Worker(sys.argv[1])
    inject_after(own, "copy", buffers.Copy, "run")
    inject_after(own, "write", dcp_files, "write_tensor")
    sys.exit(BuiltIn(own).run())
