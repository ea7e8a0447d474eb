"""``Wakeup``, a selectable object with which one thread interrupts another thread's ``select`` call."""

from __future__ import annotations

import select
import threading

from procguard.system.wakeup import Wakeup
from tests.harness.waiting import DEADLINE_S


def is_readable(wakeup: Wakeup, timeout_s: float = 0.0) -> bool:
    return bool(select.select([wakeup], [], [], timeout_s)[0])


def test_wake_from_another_thread_interrupts_select() -> None:
    wakeup = Wakeup()
    threading.Timer(0.02, wakeup.wake).start()
    assert is_readable(wakeup, DEADLINE_S)
    wakeup.clear()
    assert not is_readable(wakeup)
    wakeup.clear()
    wakeup.close()


def test_wake_does_not_block_when_its_socket_buffer_is_full_or_raise_after_close() -> None:
    wakeup = Wakeup()
    for _ in range(100_000):  # Call wake() often enough to fill the socket buffer.
        wakeup.wake()
    assert is_readable(wakeup)
    wakeup.close()
    wakeup.wake()
