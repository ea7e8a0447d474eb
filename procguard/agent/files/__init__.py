"""The files of a run: worker logs, their console output, and the state that a later agent needs.

Start with ``logs``, which defines the directory layout.
"""

from __future__ import annotations
