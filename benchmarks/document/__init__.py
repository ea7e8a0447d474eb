"""The parts of ``python -m benchmarks.page``, which generates docs/benchmarks.md.

``measure`` runs the benchmarks in ``suite`` and saves JSON in ``reports/``. ``markdown`` fills the templates
in ``notes/`` with the results, and ``plots`` draws the chart.
"""

from __future__ import annotations
