"""ProcGuard for Lightning: ``Trainer(strategy=ProcGuardStrategy(min_replica_size=2))``.

The ``Trainer`` stays as it is, and so does the ``LightningModule``. Each replica is a process with a Trainer
of its own, of one device. ``strategy`` has what the Trainer calls; open it first. ``internals`` has
Lightning's private names, ``train_loader`` is about what its loops iterate over, ``checkpoint_file``
about how a checkpoint comes to the disk.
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
    # The adapter uses counters of its loops that Lightning does not promise to keep.
    raise ImportError(
        f"procguard.adapters.lightning requires Lightning >=2.6,<3, but {lightning.__version__} is "
        "installed. Run: pip install 'procguard[lightning]'"
    )

from procguard.adapters.lightning.strategy import ProcGuardStrategy

__all__ = ["ProcGuardStrategy"]
