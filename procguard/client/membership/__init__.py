"""Membership at the lighthouse: joining, heartbeats, failure notifications and exit reports.

Read ``session`` (the listener's protocol) and ``requests`` (the trainer's) first. Neither does I/O.
``listener`` is the monitor process next to the trainer, and ``listener_loop`` is its event loop.
``listener_hosts`` starts and stops the listener, and ``listener_supervisor`` restarts the listener and
receives its notifications. ``process_watch`` detects the trainer's exit. ``membership`` combines these
modules for a Manager.
"""

from __future__ import annotations
