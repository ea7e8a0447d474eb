"""The ZeroMQ transport, with optional CURVE authentication.

Start with ``lighthouse_transport``, which has the lighthouse's ROUTER and XPUB sockets, and
``member_transport``, which has a client's DEALER and XSUB. ``sockets`` sets all socket options,
``authenticator`` checks keys, and ``handshakes`` diagnoses failed connections.
"""

from __future__ import annotations
