"""Like ``built_in``, with the launcher's checkpoint directory and the default checkpoint interval."""

from __future__ import annotations

import sys
from typing import Any

from stress.nemesis.plan import Feature
from stress.nemesis.scripts.built_in import BuiltIn
from stress.nemesis.worker import Worker


class Launched(BuiltIn):
    """A trainer whose progress is only in memory, so that the disk cannot hide a lost snapshot."""

    def options(self) -> dict[str, Any]:
        options = super().options()
        del options["checkpoint_every"]
        if Feature.NODE_LOSS in self.features and Feature.MASTER_ADDR not in self.features:
            del options["checkpoint_dir"]
        return options


if __name__ == "__main__":
    sys.exit(Launched(Worker(sys.argv[1])).run())
