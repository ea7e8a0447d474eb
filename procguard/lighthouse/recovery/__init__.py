"""The recovery policy of a job without replicas. Does no I/O.

``policy.decide`` is the whole policy. It uses ``limits`` for when to stop, and ``nodes`` for where to run.
The lighthouse calls it for each round. A launcher without a lighthouse calls it itself.
"""
