"""Detecting whether a SIGHUP is a terminal hangup. Signal handling is tested with real guards."""

from __future__ import annotations

from procguard.process.stop_signals import Terminal


def test_sighup_is_a_hangup_only_if_the_terminal_has_just_disappeared() -> None:
    there = True
    terminal = Terminal(lambda: there)
    assert not terminal.hung_up, "somebody else has sent it"
    there = False
    assert terminal.hung_up
    terminal.look()
    assert terminal.hung_up, "the look came between the end and its signal"
    terminal.look()
    assert not terminal.hung_up, "it has been gone for long, and nobody said so then"


def test_sighup_is_not_a_hangup_without_a_terminal() -> None:
    assert not Terminal(lambda: False).hung_up
