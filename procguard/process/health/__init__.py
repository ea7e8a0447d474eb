"""Decides whether a worker is healthy or has failed.

Start with ``rules``, which decides without I/O. ``monitor`` collects heartbeats, CPU usage, health URL
results, and ``READY=1`` messages, applies the rules, and reports failures in batches. ``failure_delivery``
passes them to the recovery callback, and ``reports`` saves the evidence.
"""

from __future__ import annotations
