"""Authentication and resource limits for HTTP clients.

``gate`` is the middleware in front of all routes, and enforces the access policy in ``admission``.
``connections`` limits the number of connections and times out slow clients. ``token`` reads or generates the
API token.
"""

from __future__ import annotations
