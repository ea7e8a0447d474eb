"""ProcGuard keeps distributed training alive.

Importing the package imports nothing else, neither its own modules nor third parties: the listener that
watches a trainer pays for each import in start-up time and memory, and so does every command's ``--help``.
What the package offers is therefore loaded when it is first asked for, in ``__getattr__``.
"""

from __future__ import annotations

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec
    from typing import Any

    from procguard.guard.guard import ProcGuard

__all__ = ["ProcGuard"]


class _AliasFinder:
    """Resolves the module paths of earlier releases. Python consults it only if no such file exists."""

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
    if name == "ProcGuard":
        from procguard.guard.guard import ProcGuard

        return ProcGuard
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
