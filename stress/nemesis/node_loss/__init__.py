"""Loses whole nodes of a job: ``python -m stress.nemesis --nodes``."""
