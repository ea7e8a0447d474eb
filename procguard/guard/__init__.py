"""The guard: a process supervisor that runs and monitors the workers listed in a configuration file.

The ``guard`` module is the entry point, and ``config`` loads its file. ``communication`` receives heartbeats,
``monitoring`` detects failures, and ``recovery`` restarts failed workers. ``remote`` tracks workers on other
machines, where ``remote_agent`` runs them. ``control`` serves the commands in ``cli``. Local process handling
is in ``procguard.process``. ``procguard-run`` starts no guard, although its dashboard shares some of this
code.
"""

from __future__ import annotations
