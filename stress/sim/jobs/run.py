"""Runs a planned job on the cluster that it needs."""

from __future__ import annotations

import gc
import logging
from collections.abc import Callable

from stress.sim.fleet import Result
from stress.sim.jobs.cluster import Cluster
from stress.sim.jobs.hosted.cluster import HostedCluster
from stress.sim.jobs.hosted.storage import virtual_storage
from stress.sim.jobs.plan import JobPlan
from stress.sim.jobs.system import virtual_system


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
