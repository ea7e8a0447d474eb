"""Loses whole nodes of a job: ``python -m nemesis --nodes``."""
