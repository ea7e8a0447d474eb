"""Decides whether a worker is healthy or has failed.

Start with ``rules``, which decides without I/O. ``monitor`` collects heartbeats, CPU usage, health URL
results, and ``READY=1`` messages, applies the rules, and reports failures. ``failure_delivery`` passes the
failures to the recovery callback, possibly several per call, and ``reports`` saves the evidence.
"""

from __future__ import annotations
