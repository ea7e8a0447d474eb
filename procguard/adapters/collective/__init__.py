"""``RingProcessGroup``: all-reduce of NumPy arrays over TCP, for the demo, tests and CPU jobs.

Start with ``group``, the public interface. ``fenced_group`` is the base of all ProcGuard process groups,
including those in ``procguard.adapters.torch``.
"""

from __future__ import annotations

from procguard.adapters.collective.group import RingProcessGroup

__all__ = ["RingProcessGroup"]
