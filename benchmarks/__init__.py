"""Benchmarks, each run as ``python -m benchmarks.NAME``.

A case labeled "floor" is a baseline from the same run: the same work without ProcGuard.
"""
