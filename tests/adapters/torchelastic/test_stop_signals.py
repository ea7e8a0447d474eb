"""``on_stop_signal`` runs a callback on a signal such as SIGTERM, by means of ``signal.set_wakeup_fd``."""

from __future__ import annotations

import os
import signal
import threading

from procguard.adapters.torchelastic.stop_signals import on_stop_signal
from tests.harness.waiting import DEADLINE_S


def test_sigterm_runs_the_callback_and_a_forked_child_does_not_inherit_the_wakeup_fd() -> None:
    called = threading.Event()
    on_stop_signal(called.set)
    pid = os.fork()
    if pid == 0:
        os._exit(0 if signal.set_wakeup_fd(-1) == -1 else 1)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    wakeup_fd = signal.set_wakeup_fd(-1)
    os.write(wakeup_fd, bytes([signal.SIGTERM]))  # simulates the arrival of SIGTERM
    assert called.wait(DEADLINE_S)
    assert code == 0, "the child inherited the wakeup descriptor"
