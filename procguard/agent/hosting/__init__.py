"""Finds or hosts the embedded lighthouse of a job, and moves it to another node if its host is lost.

- ``core`` makes the decisions. Start here.
- ``thread`` performs their I/O.
- ``identity`` defines which launchers belong to one job.

``procguard.lighthouse.lease`` stores the lease, and ``procguard.lighthouse.roster`` is the lighthouse's side.
"""

from __future__ import annotations
