"""Overlapping faults in jobs without replicas, with default settings: ``python -m nemesis --one-world``."""
