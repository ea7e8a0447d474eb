"""The agent's side of a rendezvous at the lighthouse, which decides the nodes of each round.

Read ``rounds`` first: it defines the terms and the ``Rendezvous`` interface that agents use. ``session`` is
one node's protocol, without I/O, and ``lighthouse_rendezvous`` wraps it in blocking calls. ``connect`` builds
a ``LighthouseRendezvous`` from an address. The lighthouse tracks a node's liveness through
``client.membership``, as for any member.
"""

from __future__ import annotations
