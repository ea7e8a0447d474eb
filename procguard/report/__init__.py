"""A job's report: its incidents and their cost, kept in the checkpoint directory.

Start with ``recorder``, which runs in every launcher. ``accounting`` folds events into a ``record``, which
``store`` keeps. ``totals`` combines the records of all launches, and ``page`` renders the result.
"""

from __future__ import annotations
