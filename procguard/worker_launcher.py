"""``python -m procguard.worker_launcher``: the command ``procguard-worker``, by the name of its module."""

from __future__ import annotations

from procguard import entrypoints

if __name__ == "__main__":
    entrypoints.worker()
