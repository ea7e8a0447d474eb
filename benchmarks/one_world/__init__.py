"""Benchmarks of ``procguard-run --checkpoint-dir run1 --auto-prepare train.py``, with default settings."""
