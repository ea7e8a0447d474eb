"""Starts a second fault within two seconds of the first: ``python -m stress.nemesis --overlap``."""
