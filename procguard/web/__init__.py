"""The HTTP API and dashboard, for operators, scripts, and remote launchers.

Start with ``server``, which runs them on a background thread. ``routes/`` implements the endpoints, ``app``
assembles them, and ``access/`` authenticates requests. ``page/`` holds the dashboard's files.
"""

from __future__ import annotations
