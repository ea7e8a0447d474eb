"""``procguard-run --rehearse``: runs a short job with and without faults, and compares the results.

``command`` orders the runs, and ``runner`` starts each with the real launcher. Inside the workers, ``probe``
records every optimizer update and injects the faults of ``plan``. ``suspects`` compares the run's state
across each fault, ``comparison`` and ``file_comparison`` compare it with the references, and ``verdict``
decides. The remaining modules support these. No other package imports this one.
"""
