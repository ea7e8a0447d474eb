"""Starts, monitors and stops worker processes, and adopts those left running by a previous supervisor.

Used by the guard (ProcGuard's supervisor), ``procguard-run``, ``procguard-worker`` and the Slurm runner.

The main modules are:

- ``manager``: the entry point, which manages all workers on one event loop.
- ``lifecycle``: the state machine that decides each worker's next action.
- ``worker``: performs those actions.
- ``spawn``: starts and signals a worker's main process.
- ``orphans``: finds descendants that outlive the main process.
- ``health``: observes running workers.
- ``restart_policy``: decides when to restart a worker.

Others adopt workers (``adoption``, ``records``), kill them if their supervisor dies (``reaper``), explain
their exits (``exits``, ``oom``), and rotate and copy their logs (``log_*``, ``output``).
"""

from __future__ import annotations
