"""ProcGuard for Lightning: ``Trainer(strategy=ProcGuardStrategy(min_replica_size=2))``.

The ``strategy`` module implements the training step, and the ``ranks`` module handles collectives and
sharding within a replica. The other modules support them, and ``internals`` has this package's uses of
Lightning's private API.

This package is for jobs with replicas. ``adapters.torch.one_world.lightning`` serves those without.
"""

from __future__ import annotations

from procguard.adapters.requirements import explain_missing
from procguard.adapters.tested_versions import require_for_replicas

with explain_missing(__name__, "'.[lightning]'", lightning="Lightning"):
    import lightning

    require_for_replicas("lightning", lightning.__version__)

from procguard.adapters.lightning.strategy import ProcGuardStrategy

__all__ = ["ProcGuardStrategy"]
