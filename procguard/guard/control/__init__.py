"""The control socket of a running guard, used by ``procguard status``, ``stop`` and other subcommands.

Read ``api`` first. It defines the commands, which the protocol calls verbs. ``snapshot`` defines the state
that the guard reports. ``commands`` implements the commands, ``server`` serves them, and ``client`` sends
them. ``protocol`` defines the JSON lines format, ``socket_file`` locates the socket, and ``registry`` finds
the current user's guards.
"""

from __future__ import annotations
