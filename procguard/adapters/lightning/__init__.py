"""ProcGuard for Lightning: ``Trainer(strategy=ProcGuardStrategy(min_replica_size=2))``.

``strategy`` implements the training step, and ``ranks`` the collectives and sharding within a replica. Only
``internals`` uses Lightning's private names.
"""

from __future__ import annotations

try:
    import lightning
except ModuleNotFoundError as error:
    if error.name != "lightning":
        raise
    raise ModuleNotFoundError(
        "procguard.adapters.lightning requires Lightning, which is not installed. Run: pip install "
        "'procguard[lightning]'",
        name="lightning",
    ) from None

if not (2, 6) <= tuple(int(part) for part in lightning.__version__.split(".")[:2]) < (3, 0):
    # The adapter uses loop counters that are not part of Lightning's stable API.
    raise ImportError(
        f"procguard.adapters.lightning requires Lightning >=2.6,<3, but {lightning.__version__} is "
        "installed. Run: pip install 'procguard[lightning]'"
    )

from procguard.adapters.lightning.strategy import ProcGuardStrategy

__all__ = ["ProcGuardStrategy"]
