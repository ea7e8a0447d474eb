"""The guard: a process supervisor that runs and monitors the workers listed in a configuration file.

The ``guard`` module is the entry point. The ``recovery`` package restarts failed workers, ``remote`` tracks
workers on other machines, and ``control`` serves CLI commands such as ``procguard status``. Local process
handling is in ``procguard.process``.
"""

from __future__ import annotations
