"""Makes one function of ProcGuard raise in a real job, and checks that the job ends as its kind requires.

- ``instrument`` copies the package, and adds a call of ``probe`` to each function.
- ``jobs`` runs ``script`` on that copy. ``forks`` and ``launcher`` spare its workers the import of PyTorch.
- ``sites`` derives the kind of each call from the boundary that it runs behind, and judges the outcome.
"""
