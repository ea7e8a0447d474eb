"""Remote workers. A launcher (``procguard-worker``) runs each one and reports to the guard over HTTP.

Start with ``workers``, which gives the guard a process manager's interface to them. ``session`` interprets a
launcher's reports and tracks its pending commands without I/O. ``api`` is the interface that the HTTP server
calls. The messages are defined in ``procguard.process.remote_messages``.
"""

from __future__ import annotations
