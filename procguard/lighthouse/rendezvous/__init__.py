"""The rendezvous of elastic agents: decides the nodes, the ranks and the end of each round.

A *round* is one attempt to run the workers on a fixed set of nodes.

Each agent joins the job ``rdzv/RUN_ID`` as an ordinary member, so the lighthouse's usual failure detection
covers agents too. This package receives ``NodeReport`` and ``StoreRequest``, and sends ``RoundFormed``,
``RunStatus`` and ``StoreAnswer``. Start with ``formation``, which has the rules for forming a round. ``run``
holds a run's state, ``store`` is a round's key-value store, and ``requests`` handles the messages.
"""

from __future__ import annotations
