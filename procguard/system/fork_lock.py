"""``with fork_lock:`` blocks ``os.fork`` in other threads, so that no child inherits a short-lived fd.

Hold it around ``subprocess.Popen``, which waits for EOF on a pipe to learn whether exec succeeded. If another
thread forked a DataLoader worker at that moment, the worker would inherit the pipe and block ``Popen`` for
hours. For the same reason, hold it while handling any other descriptor whose peer is waiting for EOF.

Hold the lock briefly, and acquire no other lock under it: that could deadlock with the forking thread. Forks
made directly by C libraries are not blocked.
"""

from __future__ import annotations

import logging
import os
import threading

fork_lock = threading.RLock()
"""Process-wide and reentrant, so that its holder can fork."""

# ``logging`` acquires its own lock in a pre-fork hook, and these hooks run in reverse order of registration.
# Import ``logging`` first, so that a fork acquires ``fork_lock`` before the logging lock.
assert logging
os.register_at_fork(
    before=fork_lock.acquire, after_in_parent=fork_lock.release, after_in_child=fork_lock.release
)
