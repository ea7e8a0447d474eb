"""A fork server (see ``tests.forkserver``) for the trainers of the proactive recovery example.

Run it with ``python -m tests.ddp_forkserver``.
"""

from __future__ import annotations

import functools
import importlib.util
from pathlib import Path
from types import ModuleType

import torch._dynamo  # every optimizer imports it, which takes over two seconds

from tests.forkserver import serve

EXAMPLE = Path(__file__).parent.parent / "examples" / "ddp_proactive" / "train_ddp_proactive.py"
assert torch


def example() -> ModuleType:
    spec = importlib.util.spec_from_file_location("train_ddp_proactive", EXAMPLE)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


if __name__ == "__main__":
    module = example()
    module.load_digits = functools.cache(module.load_digits)
    module.load_digits(return_X_y=True)
    serve(module.main)
