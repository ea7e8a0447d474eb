"""``procguard slurm``: runs each replica group as a separate Slurm job, and resubmits it after a failure.

``core`` is an I/O-free state machine that decides which jobs to submit and cancel. ``runner`` carries out
those decisions through ``commands``, which wraps ``sbatch``, ``squeue`` and ``scancel``. ``cli`` has the
subcommands.
"""

from __future__ import annotations
