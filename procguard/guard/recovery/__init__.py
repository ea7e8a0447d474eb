"""Failure recovery: stops workers, moves their tasks and restarts them, journaling each step.

Start with ``handler``, which serializes failures and operator commands. ``plan`` makes the recovery decisions
without I/O, and ``chain`` executes them. ``state`` persists the recovery journal, the desired state and the
tasks in one file. ``reload`` applies a changed configuration file.
"""

from __future__ import annotations
