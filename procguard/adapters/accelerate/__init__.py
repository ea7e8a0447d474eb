"""ProcGuard for Accelerate: import ``Accelerator`` and ``set_seed`` from here instead of ``accelerate``.

This package uses only Accelerate's public API.
"""

from __future__ import annotations

try:
    import accelerate
except ModuleNotFoundError as error:
    if error.name != "accelerate":
        raise
    raise ModuleNotFoundError(
        "procguard.adapters.accelerate requires Accelerate, which is not installed. Run: pip install "
        "'procguard[accelerate]'",
        name="accelerate",
    ) from None

if not (1, 3) <= tuple(int(part) for part in accelerate.__version__.split(".")[:2]) < (2, 0):
    raise ImportError(
        f"procguard.adapters.accelerate requires Accelerate >=1.3,<2, but {accelerate.__version__} is "
        "installed. Run: pip install 'procguard[accelerate]'"
    )

from procguard.adapters.accelerate.accelerator import Accelerator
from procguard.adapters.accelerate.seeding import set_seed

__all__ = ["Accelerator", "set_seed"]
