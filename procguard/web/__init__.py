"""ProcGuard's HTTP API and web dashboard.

``server`` is the entry point, and serves both from a background thread. ``routes/`` implements the endpoints,
``app`` assembles them, and ``access/`` authenticates requests. ``page/`` holds the dashboard's static files.
"""

from __future__ import annotations
