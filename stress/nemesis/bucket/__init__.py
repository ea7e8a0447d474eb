"""Runs jobs whose checkpoint directory is in MinIO: ``python -m stress.nemesis --bucket``."""
