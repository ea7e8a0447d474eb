"""Runs a planned job on the cluster that it needs."""

from __future__ import annotations

import gc
import logging
from collections.abc import Callable

from sim.fleet import Result
from sim.jobs.cluster import Cluster
from sim.jobs.hosted.cluster import HostedCluster
from sim.jobs.hosted.storage import virtual_storage
from sim.jobs.plan import JobPlan
from sim.jobs.system import virtual_system


def run_job(plan: JobPlan, trace: Callable[[str], None] | None = None) -> Result:
    """Run a job without logging."""
    level, collects = logging.root.manager.disable, gc.isenabled()
    logging.disable(logging.CRITICAL)
    gc.disable()
    cluster = (HostedCluster if plan.start else Cluster)(plan, trace)
    try:
        with virtual_system(cluster.clock), virtual_storage():
            return cluster.run()
    finally:
        if collects:
            gc.enable()
        logging.disable(level)
