"""Trainers, journals and journal analysis for the benchmarks that run real training loops.

Start with ``variants``, which lists the configurations of ``benchmarks.train_loops``.
"""

from __future__ import annotations
