"""``ProcGuardTrainer``: a fault-tolerant, drop-in replacement for the Hugging Face ``Trainer``.

This is the integration for jobs with replicas. Without replicas, ``adapters.auto`` protects a plain Trainer.

``trainer`` implements the training step, and ``epochs`` handles epoch boundaries. All use of private
Transformers APIs is confined to ``internals``.
"""

from __future__ import annotations

from procguard.adapters.requirements import explain_missing
from procguard.adapters.tested_versions import require_for_replicas

with explain_missing(__name__, "'.[transformers]'", accelerate="Accelerate", transformers="Transformers"):
    import accelerate  # noqa: F401 - fail at import time, not later in Trainer.__init__
    import transformers

    require_for_replicas("transformers", transformers.__version__)

from procguard.adapters.transformers.trainer import ProcGuardTrainer

__all__ = ["ProcGuardTrainer"]
