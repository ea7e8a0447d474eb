"""Operating system utilities, such as those for processes, threads, files, signals, networks and logs.

These modules do not depend on ProcGuard's servers, clients or process supervisors.
"""

from __future__ import annotations
