"""Decides whether a worker is healthy or has failed.

- ``rules``: the decision logic, without I/O. Start reading here.
- ``monitor``: collects heartbeats, CPU usage and health check results, and applies the rules.
- ``failure_delivery``: passes failures to the recovery callback.
- ``reports``: saves diagnostics for each failure.
"""

from __future__ import annotations
