"""Signals by name and by number."""

from __future__ import annotations

import pytest

from procguard.errors import UsageError
from procguard.system.signals import signal_name, signal_number


def test_a_number_without_a_name_is_told_as_it_is() -> None:
    assert signal_name(15) == "SIGTERM"
    assert signal_name(40) == "signal 40"


@pytest.mark.parametrize("text", ["KILL", "SIGKILL", "kill", " sigkill ", "9", 9])
def test_a_signal_in_any_spelling(text: str | int) -> None:
    assert signal_number(text, "--signal") == 9


@pytest.mark.parametrize("text", ["", "SIG", "SIGNONE", "0", "-1", "²", "9" * 5000, 65])
def test_no_signal(text: str | int) -> None:
    with pytest.raises(UsageError, match=r"^stop_signal: '.*' .*SIGTERM"):
        signal_number(text, "stop_signal")
