"""Simulates ProcGuard's components together, because bugs tend to lie between them.

Besides ``python -m stress.sim``, run ``stress.sim.rounds`` for the elastic rendezvous, ``stress.sim.soak``
for false failures over 6,000 replica-hours at 1% packet loss, and ``stress.sim.scale`` for 100,000 members.

``majority-commits`` applies if the healthy replicas are a majority, number at least ``min_replicas``, and
hold the job's state.

Mutants patch source text, and ``jobs`` copies the loops of ``Supervisor`` and ``LocalElasticAgent``, so
update them when you change that code.
"""
