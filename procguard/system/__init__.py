"""Operating system utilities: processes, forks, threads, files, signals, logs, and text.

These modules are independent of the lighthouse, client, and guard. For example, ``proc`` reads ``/proc``,
``files`` replaces and locks files, ``threads`` runs jobs in order, and ``wakeup`` interrupts a poll.
"""

from __future__ import annotations
