"""Parsing and formatting signal names and numbers."""

from __future__ import annotations

import pytest

from procguard.errors import UsageError
from procguard.system.signals import signal_name, signal_number


def test_a_signal_without_a_name_is_shown_as_its_number() -> None:
    assert signal_name(15) == "SIGTERM"
    assert signal_name(40) == "signal 40"


@pytest.mark.parametrize("text", ["KILL", "SIGKILL", "kill", " sigkill ", "9", 9])
def test_a_signal_is_parsed_from_its_name_or_number(text: str | int) -> None:
    assert signal_number(text, "--signal") == 9


@pytest.mark.parametrize("text", ["", "SIG", "SIGNONE", "0", "-1", "²", "9" * 5000, 65])
def test_an_invalid_signal_is_a_usage_error(text: str | int) -> None:
    with pytest.raises(UsageError, match=r"^stop_signal: '.*' .*SIGTERM"):
        signal_number(text, "stop_signal")
