"""Hang detection for the workers of one node.

A worker is considered hung if training stops making progress (``step_watch``), if its watchdog timer expires
(``timers``), or if it stays in uninterruptible sleep (``stuck_workers``). ``liveness`` feeds these checks,
and ``health_port`` serves an HTTP health check for the cluster scheduler.
"""

from __future__ import annotations
