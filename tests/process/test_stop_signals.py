"""Distinguishing a SIGHUP caused by a closed terminal (a hangup) from one that a user sent."""

from __future__ import annotations

from procguard.process.stop_signals import Terminal


def test_sighup_is_a_hangup_only_if_the_terminal_has_just_disappeared() -> None:
    is_present = True
    terminal = Terminal(lambda: is_present)
    assert not terminal.hung_up, "the terminal is still present"
    is_present = False
    assert terminal.hung_up
    terminal.poll()
    assert terminal.hung_up, "one check may happen between the hangup and its SIGHUP"
    terminal.poll()
    assert not terminal.hung_up, "the terminal disappeared long before this SIGHUP"


def test_sighup_is_not_a_hangup_if_the_process_never_had_a_terminal() -> None:
    assert not Terminal(lambda: False).hung_up
