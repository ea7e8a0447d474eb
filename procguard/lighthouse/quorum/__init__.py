"""Quorum formation: decides which replicas train together.

The inputs are quorum requests and member states. The output is a quorum, or the reason why none forms yet.
Start with ``rules``, which is stateless. ``requests`` tracks and answers requests, and ``standing`` decides
how long a quorum can be reused without a request.
"""

from __future__ import annotations
