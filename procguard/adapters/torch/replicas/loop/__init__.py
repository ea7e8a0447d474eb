"""Tracks the position of the script's training loop. Read ``position`` first."""

from __future__ import annotations

from procguard.aliases import reexport

# This package was a module, whose names stay importable.
reexport(__name__, ("adapters.torch.replicas.loop.state", "adapters.torch.replicas.loop.turns"))
