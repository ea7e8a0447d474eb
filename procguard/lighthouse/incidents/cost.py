"""Builds the total cost of a job's incidents, as the status, the dashboard and the metrics show it.

The losses have one of two sources, which observe different things:

- ``log`` estimates them at the lighthouse, from every heartbeat and quorum request. It needs no launcher. It
  counts a step that was discarded before its commit as lost, and observes the job from its first quorum.
- ``report.accounting`` computes them in the launchers, from the feed or from their own workers. It outlives a
  lighthouse. It counts only committed steps that were rolled back, and observes from the first commit.

``web.accounts`` shows the launchers' figures if the job has any.
"""

from __future__ import annotations

from procguard.wire.snapshot_messages import CostView


def total_cost(
    *,
    failures: int,
    departures: int,
    steps_lost: int,
    settled_s: float,
    observed_s: float,
    pending_s: float = 0.0,
) -> CostView:
    """Return a job's totals, with its effective training time ratio.

    Args:
        settled_s: the lost time that has been charged to incidents.
        pending_s: the provisional loss of an outage in progress.
    """
    lost_s = settled_s + pending_s
    ratio = min(1.0, max(0.0, 1 - lost_s / observed_s)) if observed_s > 0 else None
    return CostView(failures, departures, steps_lost, lost_s, observed_s, ratio, settled_s)
