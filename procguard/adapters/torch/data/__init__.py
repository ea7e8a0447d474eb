"""Assigns samples to ranks, so that each is trained once as replicas join and leave.

Read ``elastic_loader`` first.
"""

from __future__ import annotations
