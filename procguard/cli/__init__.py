"""The subcommands of ``procguard`` that inspect or control a job.

``procguard.main`` imports each one on first use. It also lists those that are in other packages, such as
``demo``, ``selftest``, ``check-node`` and the guard's own.

Most modules here query a guard (the process supervisor), a lighthouse (the quorum server) or a checkpoint
directory, and print the result. See ``status_and_kill`` for an example.
"""

from __future__ import annotations
