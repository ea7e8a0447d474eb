"""Finds the rank that caused a hang or failure.

``evidence`` describes a rank's state, and ``probe`` obtains that state from a worker. ``collector`` exchanges
the states with the other nodes. ``investigator`` decides when to collect them. The remaining modules do no
I/O: ``blockages`` finds the ranks that other ranks wait for, ``root_cause`` selects the ranks to blame, and
``wording`` formats the diagnosis.
"""

from __future__ import annotations
