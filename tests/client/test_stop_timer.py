"""``stop_timer`` runs a callback at a given wall-clock time, in order to request a graceful stop."""

from __future__ import annotations

import threading
import time

from procguard.client.stop_timer import stop_timer


def test_stop_timer_fires_immediately_for_a_past_time_but_not_for_a_future_time_or_none() -> None:
    called = threading.Event()
    assert not stop_timer(None, called.set).is_alive()
    later = stop_timer(time.time() + 3600, called.set)
    assert later.is_alive() and not called.is_set()
    later.cancel()
    later.join()
    stop_timer(time.time() - 1, called.set).join()
    assert called.is_set()


def test_stop_timer_caps_the_delay_for_a_far_future_time_at_the_maximum_thread_timeout() -> None:
    far = stop_timer(1e300, lambda: None)
    assert far.interval == threading.TIMEOUT_MAX
    far.cancel()
    far.join()
