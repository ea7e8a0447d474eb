"""Loads the ``sitecustomize`` module that this one shadows, and then, in a worker, a rehearsal's probe.

``rehearsal.launches`` puts this directory on ``PYTHONPATH``, so that Python runs this file before the script.
The *probe* records the worker's updates and injects the faults.
"""

from __future__ import annotations

import importlib.util
import os
import sys


def _load() -> None:
    here = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [path for path in sys.path if path != here]
    # Without this directory and this module, the same name finds the shadowed module.
    module = sys.modules.pop(__name__)
    try:
        if importlib.util.find_spec(__name__):
            importlib.import_module(__name__)
        # The launcher runs this file too, and sets this environment variable for its workers.
        if "LOCAL_WORLD_SIZE" in os.environ and importlib.util.find_spec("procguard"):
            importlib.import_module("procguard.rehearsal.probe.hooks").install()
    finally:
        # The import of this file fails unless some module has its name at the end.
        sys.modules.setdefault(__name__, module)


if __name__ == "sitecustomize":
    _load()
