"""``procguard-run --replicas``: one agent per replica group, and a lighthouse if the job has none.

``layout`` assigns groups to nodes and GPUs, ``core`` decides when the job has finished, and ``supervisor``
runs the agents, which report to it through ``link``.
"""

from __future__ import annotations
