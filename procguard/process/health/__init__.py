"""When a worker is healthy, and when it has failed.

``rules`` decides, without I/O; open it first. ``monitor`` looks (heartbeats, CPU, health URLs, ``READY=1``),
asks the rules, and tells of all that failed in one call; ``failure_delivery`` takes that to whoever recovers
the workers, ``reports`` writes down why.
"""

from __future__ import annotations
