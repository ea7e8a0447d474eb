"""The launcher (``procguard-worker``): supervises one local worker for a guard on another machine.

Start with ``core``, which decides without I/O how to react to worker events, commands and guard timeouts.
``launcher`` runs it with the same process manager and monitor that the guard uses. ``guard_link`` is the HTTP
connection to the guard, ``log_sender`` uploads the worker's output, and ``cli`` is the command.
"""

from __future__ import annotations
