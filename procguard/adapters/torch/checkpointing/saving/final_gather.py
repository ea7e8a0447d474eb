"""Gathers a value when training ends, at which point some ranks may never arrive.

A collective cannot be abandoned, and needs a process group that the script may have destroyed. This exchange
uses the job's store instead. One atomic write decides the outcome, so it is the same on all ranks.

``live_state`` uses it to compare the ranks' tensors for the final snapshot. After None, it relies on the
previous comparison.
"""

from __future__ import annotations

import json
import logging
import time
from typing import Any

import torch.distributed as dist

TIMEOUT_S = 30.0
POLL_S = 0.02

_log = logging.getLogger(__name__)


def gather_if_all_arrive(store: dist.Store, rank: int, size: int, name: str, value: Any) -> list[Any] | None:
    """Return every rank's value, or None if a rank has waited for ``TIMEOUT_S`` or the store is gone.

    ``name`` must be unique to this exchange.
    """
    outcome = f"{name}/outcome"
    deadline = time.monotonic() + TIMEOUT_S
    try:
        store.set(f"{name}/{rank}", json.dumps(value))
        # The last rank to arrive proposes all values, and a rank that times out proposes None. The first
        # wins.
        proposal = None
        if store.add(f"{name}/arrived", 1) == size:
            proposal = [json.loads(store.get(f"{name}/{peer}")) for peer in range(size)]
        while proposal is None and not store.check([outcome]) and time.monotonic() < deadline:
            time.sleep(POLL_S)
        values: list[Any] | None = json.loads(store.compare_set(outcome, "", json.dumps(proposal)))
    except RuntimeError as error:
        _log.debug("The ranks cannot compare their final states: %s", error)
        return None
    return values
