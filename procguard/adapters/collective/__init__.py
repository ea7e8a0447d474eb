"""``RingProcessGroup``: all-reduce of NumPy arrays over TCP, for the demo, tests and CPU jobs.

The ``group`` module has the public interface. The ``fenced_group`` module has the base class of all ProcGuard
process groups, including those in ``procguard.adapters.torch``.

``rendezvous`` and ``links`` connect the ranks, ``ring`` is the algorithm, and ``io_thread`` runs it.
"""

from __future__ import annotations

from procguard.adapters.collective.group import RingProcessGroup

__all__ = ["RingProcessGroup"]
