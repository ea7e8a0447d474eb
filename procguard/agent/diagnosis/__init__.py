"""Finds the rank that caused a hang or failure.

``evidence`` describes a rank's state, ``probe`` obtains it from a worker, ``collector`` exchanges it with the
other nodes, and ``investigator`` decides when. Without I/O, ``blockages`` finds which ranks wait for which,
``root_cause`` draws the conclusion, and ``wording`` formats it.
"""

from __future__ import annotations
