"""Forks the replicas of ``tests.chaos.framework_replica``; see ``tests.forkserver``.

Usage: ``python -m tests.chaos.framework_forkserver {loop,lightning,transformers}``.
"""

from __future__ import annotations

import faulthandler
import importlib
import sys

from tests.forkserver import serve

IMPORTED = {
    "loop": ("torch._dynamo", "procguard.adapters.torch"),
    "lightning": ("torch._dynamo", "procguard.adapters.lightning"),
    "transformers": (
        *("torch._dynamo", "transformers.models.gpt2.modeling_gpt2", "procguard.adapters.transformers"),
    ),
}


def main(arguments: list[str]) -> None:
    # A traceback dump would corrupt the log, which is parsed line by line
    faulthandler.cancel_dump_traceback_later()
    # Imported after the fork, because the module reads environment variables on import
    from tests.chaos import framework_replica

    framework_replica.main(*arguments)


if __name__ == "__main__":
    for name in IMPORTED[sys.argv[1]]:
        importlib.import_module(name)
    serve(main)
