"""ProcGuard for Accelerate: import ``Accelerator`` and ``set_seed`` from here instead of ``accelerate``.

This package uses only Accelerate's public API.
"""

from __future__ import annotations

from procguard.adapters.requirements import explain_missing

with explain_missing(__name__, "'.[accelerate]'", accelerate="Accelerate"):
    import accelerate

if not (1, 3) <= tuple(int(part) for part in accelerate.__version__.split(".")[:2]) < (2, 0):
    raise ImportError(
        f"procguard.adapters.accelerate requires Accelerate >=1.3,<2, but {accelerate.__version__} is "
        "installed. In ProcGuard's clone, run: pip install '.[accelerate]'"
    )

from procguard.adapters.accelerate.accelerator import Accelerator
from procguard.adapters.accelerate.seeding import set_seed

__all__ = ["Accelerator", "set_seed"]
