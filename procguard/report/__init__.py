"""A job's report: its incidents and their cost, kept in the checkpoint directory.

Start with ``recorder``, which runs in every launcher. ``accounting`` folds events into a ``record``, which
``store`` keeps. ``totals`` combines the records of all launches, and ``page`` renders the result.

``writer`` is the thread that stores the record. The subpackage ``console`` prints the same events as they
happen, and ``live`` serves them to the dashboard, metrics and a webhook.
"""

from __future__ import annotations
