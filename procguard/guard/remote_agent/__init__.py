"""The remote agent (``procguard-worker``) runs one worker on behalf of a remote supervisor, the guard.

* ``core``: the state machine that reacts to worker events, commands and timeouts. Read it first.
* ``launcher``: connects the state machine to a process manager and a health monitor.
* ``guard_link``: the HTTP connection to the guard.
* ``log_sender``: uploads the worker's output.
* ``obituary``: reports the worker's exit to a lighthouse.
* ``record_file``: keeps the agent's state across its restarts.
* ``cli``: the command-line entry point.
"""

from __future__ import annotations
