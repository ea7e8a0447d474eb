"""The client side of node rendezvous, used by the per-node agent of ProcGuard's torchrun replacement.

The lighthouse server decides which nodes take part in each rendezvous round.

- ``rounds`` defines the terms and the ``Rendezvous`` interface. Start there.
- ``session`` implements one node's protocol, without I/O.
- ``lighthouse_rendezvous`` wraps that protocol in blocking calls.
- ``connect`` creates a ``LighthouseRendezvous`` from an address.

Nodes send heartbeats through ``client.membership``, as trainers do.
"""

from __future__ import annotations
