"""``procguard slurm``: runs each replica group as a separate Slurm job, and resubmits it after a failure.

Start with ``core``, which decides without I/O what to submit and cancel. ``commands`` wraps Slurm's commands,
``runner`` performs the decisions, and ``cli`` is the command.
"""

from __future__ import annotations
