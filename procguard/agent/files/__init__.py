"""The files of a run: worker logs, their console output, and the state for resuming after an agent crash.

Start with ``logs``, which defines the directory layout.
"""

from __future__ import annotations
