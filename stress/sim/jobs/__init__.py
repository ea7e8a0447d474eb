"""Simulates whole ``procguard-run --replicas`` jobs: launchers, agents, trainers and the lighthouse.

``plan`` derives a job and its faults from a seed, and ``run`` runs it on a ``cluster``. ``launcher``,
``agent`` and ``rank`` are the simulated processes, ``stage`` is what they share, ``system`` replaces the
operating system, and ``invariants`` checks the run. ``hosted`` extends these for jobs whose lighthouse can
move to another node.
"""
