"""The worker processes of one group: their environment, files, output and results.

``preparation`` builds each worker's command, and ``processes`` starts it. ``logs`` defines the directory
layout, ``hook`` talks to the code inside the workers, and ``warm_restarts`` directs the ``standby``.
"""

from __future__ import annotations
