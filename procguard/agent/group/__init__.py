"""Runs one *group*: this node's workers of one ``torch.distributed`` world.

``machine`` decides when they start and stop, and ``loop`` carries that out. The loop makes its blocking calls
through ``rendezvous_calls``, starts workers through ``runner``, detects hangs through ``monitor``, and tells
the console what happened through ``events``.
"""

from __future__ import annotations
