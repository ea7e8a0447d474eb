"""Support for workers that run on a different machine than the guard (ProcGuard's process supervisor).

A *launcher* (``procguard-worker``) runs each remote worker and reports to the guard over HTTP.

Start with ``workers``, which lets the guard manage remote workers like local ones. ``session`` is the state
machine for one launcher, and ``launchers`` is the registry that the HTTP server calls. ``messages`` defines
what they exchange. ``launcher_list`` remembers the launchers for a restarted guard, and ``log_copy`` stores
their workers' output.
"""

from __future__ import annotations
