"""Operating system utilities: processes, forks, threads, files, signals, logs, and text."""

from __future__ import annotations
