"""``ProcGuardTrainer``: a fault-tolerant, drop-in replacement for the Hugging Face ``Trainer``.

``trainer`` implements the training step, and ``epochs`` handles epoch boundaries. All use of private
Transformers APIs is confined to ``internals``.
"""

from __future__ import annotations

from procguard.adapters.requirements import explain_missing

with explain_missing(
    __name__, "'procguard[transformers]'", accelerate="Accelerate", transformers="Transformers"
):
    import accelerate  # noqa: F401 - fail at import time, not later in Trainer.__init__
    import transformers

if transformers.__version__.split(".")[0] != "5":
    # The adapter overrides Trainer methods that are not part of the stable API of Transformers.
    raise ImportError(
        f"procguard.adapters.transformers requires Transformers 5, but {transformers.__version__} is "
        "installed. Run: pip install 'procguard[transformers]'"
    )

from procguard.adapters.transformers.trainer import ProcGuardTrainer

__all__ = ["ProcGuardTrainer"]
