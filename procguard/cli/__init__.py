"""The subcommands of ``procguard``, except ``demo``. ``procguard.main`` imports each one on first use.

Most of them send a request to a guard (the process supervisor) or a lighthouse (the quorum server) and print
the response. See ``status_and_kill`` for an example that supports both.
"""

from __future__ import annotations
