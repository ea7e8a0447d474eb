"""``ProcGuardTrainer``: a fault-tolerant, drop-in replacement for the Hugging Face ``Trainer``.

This is the integration for jobs with replicas. Without replicas, ``adapters.auto`` protects a plain Trainer.

``trainer`` implements the training step, and ``epochs`` handles epoch boundaries. All use of private
Transformers APIs is confined to ``internals``.
"""

from __future__ import annotations

from procguard.adapters.requirements import explain_missing

with explain_missing(__name__, "'.[transformers]'", accelerate="Accelerate", transformers="Transformers"):
    import accelerate  # noqa: F401 - fail at import time, not later in Trainer.__init__
    import transformers

if not (5, 3) <= tuple(int(part) for part in transformers.__version__.split(".")[:2]) < (6, 0):
    # The adapter overrides Trainer methods that are not part of the stable API of Transformers.
    raise ImportError(
        "procguard.adapters.transformers requires release 5.3 or later of Transformers 5, but "
        f"{transformers.__version__} is installed. In ProcGuard's clone, run: pip install "
        "'.[transformers]' 'transformers>=5.3,<6'. "
        "Without replicas, --auto-prepare supports Transformers from 4.51"
    )

from procguard.adapters.transformers.trainer import ProcGuardTrainer

__all__ = ["ProcGuardTrainer"]
