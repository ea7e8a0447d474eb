"""ProcGuard keeps distributed PyTorch training running through crashes, hangs, preemptions and lost nodes.

Importing this package loads no submodules or third-party packages, because every import adds startup time and
memory to each trainer's monitor process and to ``--help``. ``__getattr__`` loads the exports on first use.
"""

from __future__ import annotations

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec
    from typing import Any

    from procguard.adapters.torch import Checkpointer as Checkpointer
    from procguard.guard.guard import ProcGuard

# Without Checkpointer, because ``from procguard import *`` must work without PyTorch.
__all__ = ["ProcGuard"]


class _AliasFinder:
    """Resolves the import paths of earlier releases. Real modules take precedence."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if not name.startswith("procguard.") or name == "procguard.aliases":
            return None
        from procguard.aliases import find_alias

        return find_alias(name)


sys.meta_path.append(_AliasFinder())


def __getattr__(name: str) -> Any:
    if name == "__version__":
        from importlib.metadata import version

        return version("procguard")
    if name == "Checkpointer":
        from procguard.adapters.torch import Checkpointer

        return Checkpointer
    if name == "ProcGuard":
        from procguard.guard.guard import ProcGuard

        return ProcGuard
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
