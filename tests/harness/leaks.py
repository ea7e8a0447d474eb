"""Finds the descriptors and threads that a test has left open.

Counts cannot show that. What earlier tests left to the garbage collector can close at any moment, which
would fail a correct test, or hide a leak.
"""

from __future__ import annotations

import contextlib
import os
import threading


def open_descriptors():
    """Return each descriptor's number and target, because a closed descriptor's number is reused."""
    found = set()
    for number in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):
            found.add((int(number), os.readlink(f"/proc/self/fd/{number}")))
    return found


class Leaks:
    """What this process has opened or started since the object was created, and still has."""

    def __init__(self):
        self._descriptors = open_descriptors()
        self._threads = set(threading.enumerate())

    def descriptors(self):
        return open_descriptors() - self._descriptors

    def threads(self):
        return set(threading.enumerate()) - self._threads
