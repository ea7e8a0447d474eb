"""Simulates whole ``procguard-run --replicas`` jobs: launchers, agents, trainers and the lighthouse.

``plan`` derives a job and its faults from a seed, and ``cluster`` runs it. ``launcher``, ``agent`` and
``rank`` are the simulated processes, ``system`` replaces the operating system, and ``invariants`` checks the
run.
"""
