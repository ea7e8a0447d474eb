"""A trainer's membership in a job: joining the lighthouse, heartbeats, failure notifications and leaving.

Each trainer has a *listener*, a monitor process that sends its heartbeats and reports its exit.

- ``membership``: the entry point, which the Manager uses.
- ``requests``, ``session``: the protocol state machines of the trainer and the listener. Read these first.
- ``listener``, ``listener_loop``: the listener's main function and event loop.
- ``listener_hosts``, ``listener_supervisor``: start, stop and restart listeners.
- ``process_watch``: detects the trainer's exit.
"""

from __future__ import annotations
