"""``with fork_lock:`` keeps other threads from forking.

``subprocess.Popen`` waits for end of file on a pipe to learn whether exec succeeded. If another thread forks
meanwhile, that child holds the pipe open and blocks ``Popen`` until it exits, which can take hours for a
DataLoader worker in the guard's host program. With this lock, the fork instead waits a few milliseconds for
``Popen``.

A worker may send this process a descriptor and wait for it to be closed. Hold the lock while such a
descriptor is open, so that no forked child keeps a copy.

Hold ``fork_lock`` briefly. Do not acquire another lock while holding it, because the forking thread may hold
the other lock. Forks made directly by C libraries ignore ``fork_lock``.
"""

from __future__ import annotations

import logging
import os
import threading

fork_lock = threading.RLock()
"""Process-wide and reentrant, so that its holder can fork."""

assert logging  # imported first, so that a fork acquires fork_lock before the logging module's lock
os.register_at_fork(
    before=fork_lock.acquire, after_in_parent=fork_lock.release, after_in_child=fork_lock.release
)
