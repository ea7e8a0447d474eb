"""Loads ``procguard-run``'s worker hook, and then the ``sitecustomize`` module that this one shadows.

The launcher puts this directory first in ``PYTHONPATH``, so Python imports this file at startup. The hook is
loaded by path under a private name, because the worker's interpreter may not have ProcGuard installed.
"""

from __future__ import annotations

import importlib.util
import os
import sys

PACKAGE = "_procguard_hook"


def _load() -> None:
    here = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [path for path in sys.path if path != here]
    module = sys.modules.pop(__name__)
    try:
        spec = importlib.util.spec_from_file_location(PACKAGE, f"{os.path.dirname(here)}/__init__.py")
        assert spec is not None and spec.loader is not None
        package = importlib.util.module_from_spec(spec)
        sys.modules[PACKAGE] = package
        spec.loader.exec_module(package)
        package.install()
        if importlib.util.find_spec(__name__):
            importlib.import_module(__name__)
    finally:
        # The import of this file fails unless it leaves a module under this name.
        sys.modules.setdefault(__name__, module)


if __name__ == "sitecustomize":
    _load()
