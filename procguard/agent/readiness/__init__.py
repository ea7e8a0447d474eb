"""The readiness checks that run before each round, while no worker is running.

Start with ``readiness``, which the agent calls. ``gpu_memory`` waits until the memory of exited workers is
released, and ``commands`` runs the check programs.
"""

from __future__ import annotations
