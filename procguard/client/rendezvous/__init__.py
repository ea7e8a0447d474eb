"""The client side of node rendezvous, used by the per-node agent of ProcGuard's torchrun replacement.

The lighthouse server decides which nodes take part in each rendezvous round.

- ``rounds`` defines the terms and the ``Rendezvous`` interface. Start there.
- ``session`` implements one node's protocol, without I/O.
- ``session_thread`` does that protocol's I/O in the background.
- ``lighthouse_rendezvous`` wraps it in blocking calls, using ``assignment`` and ``store_client``.
- ``connect`` creates a ``LighthouseRendezvous`` and its ``node_options`` from an address.
- ``standalone`` replaces all of this in a job with one node.

Nodes send heartbeats through ``client.membership``, as trainers do.
"""

from __future__ import annotations
