"""Overlapping faults in one world, with default settings: ``python -m stress.nemesis --one-world``."""
