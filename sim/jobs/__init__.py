"""Whole jobs of ``procguard-run --replicas``: launchers, agents, trainers and the lighthouse together.

``plan`` derives a job and its faults from a seed, and ``cluster`` runs it. ``launcher``, ``agent`` and
``rank`` are the processes, on the operating system in ``system``. ``invariants`` judges them.
"""
