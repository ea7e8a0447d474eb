"""The HTTP routes, grouped by topic: guard, logs, failures, launchers, lighthouse, and health.

``job`` has the lighthouse's routes as ``procguard-run`` serves them: read-only, and for its own job.
"""

from __future__ import annotations
