"""ProcGuard for Lightning: ``Trainer(strategy=ProcGuardStrategy(min_replica_size=2))``.

The ``strategy`` module implements the training step, and the ``ranks`` module handles collectives and
sharding within a replica. The other modules support them, and ``internals`` has this package's uses of
Lightning's private API.

This package is for jobs with replicas. ``adapters.torch.one_world.lightning`` serves those without.
"""

from __future__ import annotations

from procguard.adapters.requirements import explain_missing

with explain_missing(__name__, "'.[lightning]'", lightning="Lightning"):
    import lightning

if not (2, 6) <= tuple(int(part) for part in lightning.__version__.split(".")[:2]) < (3, 0):
    # The version range is restricted because the adapter relies on Lightning's private loop counters.
    raise ImportError(
        f"procguard.adapters.lightning requires Lightning >=2.6,<3, but {lightning.__version__} is "
        "installed. In ProcGuard's clone, run: pip install '.[lightning]' 'lightning>=2.6,<3'. "
        "Without replicas, --auto-prepare supports Lightning from 2.2"
    )

from procguard.adapters.lightning.strategy import ProcGuardStrategy

__all__ = ["ProcGuardStrategy"]
