"""Runs one *group*: this node's workers of one ``torch.distributed`` world.

``machine`` decides when they start and stop, and ``loop`` carries that out. ``messages`` defines what the two
exchange. The loop makes its blocking calls through ``rendezvous_calls``, starts workers through ``runner``,
detects hangs through ``monitor``, consults the recovery policy through ``recovery``, and reports to the
console through ``events`` and ``protection``. The remaining modules are smaller helpers, such as
``restart_budget`` and ``checkpoint_search``.
"""

from __future__ import annotations
