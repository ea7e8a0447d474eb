"""Operating system utilities: processes, forks, threads, files, signals, logs, and text.

These modules do not depend on ProcGuard's servers, clients or process supervisors.
"""

from __future__ import annotations
