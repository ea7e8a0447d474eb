"""Records each replica failure or departure in a job (an *incident*), and how much training it cost.

The lighthouse (the quorum server) reports this in its status. ``log`` defines how the cost is measured, and
``step_times`` estimates the time that a rollback loses.

``feed`` and ``feed_events`` pass a job's events to its launchers, which build the job's report from them.
``accounts`` keeps the summary that the launchers send back. ``cost`` builds the totals from either source.
"""

from __future__ import annotations
