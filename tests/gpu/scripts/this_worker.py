"""This worker's plan, name and timeline. A script imports this module before PyTorch."""

from __future__ import annotations

import os
from pathlib import Path

from benchmarks.gpu import timeline
from tests.gpu.plan import Plan

PLAN = Plan.from_environment()
DIRECTORY = Path(PLAN.directory)
REPLICA = int(os.environ.get("REPLICA_GROUP_ID", "0"))
WORKER = f"{REPLICA}.{os.environ.get('RANK', '0')}"


def record(kind, step=0, detail=""):
    timeline.record(DIRECTORY, kind, step=step, detail=detail, rank=WORKER)


def record_start():
    record(timeline.START)
