"""The rendezvous of elastic agents: decides which nodes form a round, their ranks, and when it ends.

An agent is an ordinary member of the job ``rdzv/RUN_ID``, so this package only needs to know which members
are alive. It receives ``NodeReport`` and ``StoreRequest``, and sends ``RoundFormed``, ``RunStatus`` and
``StoreAnswer``. Start with ``formation``, which has the rules for forming a round. ``run`` holds a run's
state, ``store`` is a round's key-value store, and ``requests`` handles the messages.
"""

from __future__ import annotations
