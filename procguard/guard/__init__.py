"""The guard: supervises the workers of a configuration file with ``procguard.process``.

``guard`` is the entry point. ``recovery`` acts on failures, ``remote`` tracks workers on other machines, and
``control`` answers ``procguard status`` and the other subcommands.
"""

from __future__ import annotations
