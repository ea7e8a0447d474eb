"""Loads the ``sitecustomize`` module that this one shadows, and then, in a worker, a rehearsal's probe."""

from __future__ import annotations

import importlib.util
import os
import sys


def _load() -> None:
    here = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [path for path in sys.path if path != here]
    module = sys.modules.pop(__name__)
    try:
        if importlib.util.find_spec(__name__):
            importlib.import_module(__name__)
        if "LOCAL_WORLD_SIZE" in os.environ and importlib.util.find_spec("procguard"):
            importlib.import_module("procguard.rehearsal.probe.hooks").install()
    finally:
        sys.modules.setdefault(__name__, module)


if __name__ == "sitecustomize":
    _load()
