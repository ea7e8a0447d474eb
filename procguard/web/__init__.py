"""ProcGuard's HTTP API and web dashboard.

``server`` is the entry point, and serves both from a background thread. ``routes/`` implements the endpoints,
``app`` assembles them, and ``access/`` authenticates requests. ``page/`` holds the dashboard's static files.

``guard_server`` and ``lighthouse_page`` set up a server. The other modules support the routes.
"""

from __future__ import annotations
