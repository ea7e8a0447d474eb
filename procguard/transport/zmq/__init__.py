"""The ZeroMQ transport, with optional CURVE authentication.

Start with ``lighthouse_transport``, which has the lighthouse's ROUTER and XPUB sockets, and
``member_transport``, which has a client's DEALER and XSUB. ``rank_server`` serves the ranks of one replica.
``sockets`` opens and configures the sockets, ``notice_sockets`` publishes notifications, and ``after_fork``
closes the sockets in a forked child. ``keys``, ``key_files`` and ``job_keys`` provide the keys that
``authenticator`` checks. ``handshakes`` diagnoses failed connections.
"""

from __future__ import annotations
