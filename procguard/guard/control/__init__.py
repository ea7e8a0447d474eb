"""The control socket of a running guard, used by ``procguard status``, ``stop`` and other subcommands.

Start with ``api``, which defines the commands (called verbs in the protocol) and is the place to add one, and
``snapshot``, which defines the reported state. ``commands`` implements the commands, ``server`` serves them,
and ``client`` sends them. ``protocol`` defines the JSON lines format, ``socket_file`` locates the socket, and
``registry`` finds the current user's guards.
"""

from __future__ import annotations
