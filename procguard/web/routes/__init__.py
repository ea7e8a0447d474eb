"""The HTTP routes, grouped by topic: guard, logs, failures, launchers, lighthouse, and health."""

from __future__ import annotations
