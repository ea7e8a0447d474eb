"""``procguard-run --rehearse``: runs a short job with and without faults, and compares the results.

``command`` starts each run with the real launcher. Inside the workers, ``probe`` records every optimizer
update and injects the faults of ``plan``. ``comparison`` and ``outputs`` find the differences, and
``verdict`` words them. No other package imports this one.
"""
