"""``procguard-run --rehearse``: runs a short job with and without faults, and compares the results.

``command`` orders the runs, and ``runner`` starts each with the real launcher. Inside the workers, ``probe``
records every optimizer update and injects the faults of ``plan``. ``comparison`` and ``file_comparison`` find
the differences, ``suspects`` names the variables that may have caused them, and ``verdict`` words the result.
The remaining modules support these. No other package imports this one.
"""
