"""Collectives: the abortable process groups between replicas, and small exchanges within a replica.

Read ``group`` first.
"""

from __future__ import annotations
