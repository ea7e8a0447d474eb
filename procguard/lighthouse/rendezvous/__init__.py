"""The lighthouse's rendezvous backend for elastic agents, such as torchrun's.

A *run* consists of the agents, one per node, that share a run ID. A *round* is one attempt to run their
workers on a fixed set of nodes. Agents join the lighthouse (the quorum server) as members of the job
``rdzv/RUN_ID``, so its regular failure detection covers them too.

- ``formation``: the rules for forming a round. Start here.
- ``run``: the state of a run, with a ``node_state`` for each node.
- ``offers``: validates a node's request to join.
- ``silent_nodes``: how long to wait for a *silent* node, whose heartbeats have stopped.
- ``replacement``: when a spare may replace a silent node early.
- ``store``: the key-value store of a round.
- ``notes``: shared values that outlive a round.
- ``requests``: the message handlers.
"""

from __future__ import annotations
