"""A trainer's membership in a job: joining the lighthouse, heartbeats, failure notifications and leaving.

Each trainer has a *listener*, a monitor process or thread that sends its heartbeats and reports its exit.

- ``membership``: the entry point, which the Manager uses.
- ``requests``, ``session``: the protocol state machines of the trainer and the listener. Read these first.
- ``listener``, ``listener_loop``: the listener's main function and event loop.
- ``listener_hosts``, ``listener_supervisor``, ``spawn``: start, stop and restart listeners.
- ``process_watch``, ``robust_mutex``: detect the trainer's exit.
- ``lighthouse_client``, ``link``: the trainer's connections to the lighthouse and to its listener.
- ``diagnosis``: the stack traces and connection tests that the lighthouse can request.
- ``lone_membership``: the substitute for a single replica, which has neither a lighthouse nor a listener.
"""

from __future__ import annotations
