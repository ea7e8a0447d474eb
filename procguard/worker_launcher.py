"""Runs ``procguard-worker`` as ``python -m procguard.worker_launcher``."""

from __future__ import annotations

from procguard import entrypoints

if __name__ == "__main__":
    entrypoints.worker()
