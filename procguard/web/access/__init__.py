"""Authentication and resource limits for HTTP clients.

Start with ``gate``, the middleware in front of all routes. ``admission`` makes access decisions without I/O,
and ``connections`` limits connections before a request is complete.
"""

from __future__ import annotations
