"""``procguard-run --replicas``: one agent per replica group, and a lighthouse if the job has none.

``layout`` assigns groups to nodes and GPUs, and ``core`` decides which of them run. ``supervisor`` runs the
agents, which report to it through ``link``, and exchanges the job's record through ``reporter``.
"""

from __future__ import annotations
