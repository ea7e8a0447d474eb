"""``procguard-run --replicas``: one agent per replica group, and a lighthouse if the job has none.

``layout`` assigns replica groups to nodes and GPUs, and ``core`` decides which groups run. ``supervisor``
runs the agents. The agents report to the supervisor through ``link``. The supervisor exchanges the job's
status with the lighthouse through ``reporter``.
"""

from __future__ import annotations
