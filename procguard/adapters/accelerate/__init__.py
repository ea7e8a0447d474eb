"""ProcGuard for Accelerate: import ``Accelerator`` and ``set_seed`` from here instead of ``accelerate``.

This package uses only Accelerate's public API.
"""

from __future__ import annotations

from procguard.adapters.requirements import explain_missing
from procguard.adapters.tested_versions import require_for_replicas

with explain_missing(__name__, "'.[accelerate]'", accelerate="Accelerate"):
    import accelerate

    require_for_replicas("accelerate", accelerate.__version__)

from procguard.adapters.accelerate.accelerator import Accelerator
from procguard.adapters.accelerate.seeding import set_seed

__all__ = ["Accelerator", "set_seed"]
