"""Failure recovery for a guard (the process supervisor): stop workers, reassign their tasks, restart them.

- ``handler`` is the entry point. It processes failures and operator commands one at a time.
- ``plan`` decides which steps a recovery takes, and ``chain`` executes them.
- ``state`` persists each step, so that a restarted guard can resume an interrupted recovery.
- ``reload`` applies a changed configuration file.

The other modules serve these, for example with the tasks' assignment and the order of starts.
"""

from __future__ import annotations
