"""The lighthouse: tracks members, forms quorums and publishes failure notifications.

Start with ``core``, where ``step(event, now) -> effects`` makes every decision without I/O. It delegates to
``member_list`` (failures and departures), ``join_requests``, ``leases`` and ``quorum/``. ``members`` holds
the state transition table, ``incidents/`` records the cost of failures, and ``rendezvous/`` serves elastic
agents. ``service`` is the event loop around the core, and ``cli`` is the ``procguard-lighthouse`` command.
"""

from __future__ import annotations
