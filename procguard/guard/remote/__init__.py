"""Support for workers that run on a different machine than the guard (ProcGuard's process supervisor).

A *launcher* (``procguard-worker``) runs each remote worker and reports to the guard over HTTP.

Start with ``workers``, which lets the guard manage remote workers like local ones. ``session`` is the state
machine for one launcher, and ``api`` is the interface that the HTTP server calls. The messages are defined in
``procguard.guard.remote.messages``.
"""

from __future__ import annotations
