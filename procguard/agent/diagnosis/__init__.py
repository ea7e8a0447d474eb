"""Finds the rank that caused a hang or failure.

``evidence`` describes a rank's state, ``probe`` obtains it from a worker, ``collector`` exchanges it with the
other nodes, ``investigator`` decides when, and ``root_cause`` draws the conclusion without I/O.
"""

from __future__ import annotations
