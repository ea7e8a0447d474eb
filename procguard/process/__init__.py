"""Starts, watches, stops and adopts processes for the guard, ``procguard-run``, ``procguard-worker`` and the
Slurm runner.

``manager`` is the entry point and runs all workers on one event loop. ``lifecycle`` decides the next action
for a worker without I/O, ``worker`` performs it, ``spawn`` starts and signals the main process, and
``orphans`` finds its leftover descendants. ``health`` decides whether a running worker has failed, and
``restart_policy`` when to restart it.
"""

from __future__ import annotations
