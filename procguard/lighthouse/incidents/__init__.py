"""Records each replica failure or departure in a job (an *incident*), and how much training it cost.

The lighthouse (the quorum server) reports this in its status. ``log`` defines how the cost is measured.
"""

from __future__ import annotations
