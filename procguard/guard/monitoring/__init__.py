"""Decides whether a worker is healthy or has failed.

- ``rules``: the decision logic, without I/O. Start reading here. ``active_checks`` adds idle and URL checks.
- ``monitor``: collects heartbeats, CPU usage and health check results, and applies the rules.
- ``monitor_settings``, ``process_exits`` and ``url_checks``: supply the monitor's settings and events.
- ``monitored_workers`` and ``watched_worker``: the monitor's records of the workers.
- ``failure_delivery``: passes failures to the recovery callback.
- ``reports``: saves diagnostics for each failure.
"""

from __future__ import annotations
