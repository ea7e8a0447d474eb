"""Compares one world with torchrun, NVRx and DLRover. ``make bench`` installs the last two."""
