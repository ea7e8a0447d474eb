"""Expansion of ``${VAR}`` and ``~`` in configuration values."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.config.expansion import expand_path, expand_variables

ENVIRON = {"HOME": "/home/ada", "RUN": "run", "EMPTY": "", "NESTED": "${RUN}"}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("plain", "plain"),
        ("${RUN}/${RUN}", "run/run"),
        ("${EMPTY}", ""),
        ("${EMPTY:-x}${NONE:-y z}", "xy z"),
        ("${NONE:-}", ""),
        ("$${RUN}", "${RUN}"),
        ("$$${RUN}", "$${RUN}"),
        ("$RUN $$ $", "$RUN $$ $"),
        ("${NESTED}", "${RUN}"),
    ],
)
def test_braced_variables_are_expanded_once_with_support_for_defaults_and_escaping(
    text: str, expected: str
) -> None:
    assert expand_variables(text, ENVIRON) == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [("${NONE}", "NONE"), ("${1}", "invalid"), ("${RUN", "invalid"), ("${RUN:x}", "invalid")],
)
def test_unset_or_malformed_variable_is_rejected(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        expand_variables(text, ENVIRON)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a/../b", "/etc/pg/b"),
        ("/var/x", "/var/x"),
        ("~/x", "/home/ada/x"),
        ("~", "/home/ada"),
        ("a~", "/etc/pg/a~"),
        ("${HOME}/x", "/home/ada/x"),
        ("${NONE:-~/x}", "/home/ada/x"),
        (".", "/etc/pg"),
    ],
)
def test_paths_expand_variables_and_tilde_and_resolve_against_the_base_directory(
    text: str, expected: str
) -> None:
    assert expand_path(text, Path("/etc/pg"), ENVIRON) == expected


@given(st.text(alphabet="${}:-~/RUN \0x", max_size=20))
def test_arbitrary_input_expands_to_a_string_or_raises_a_descriptive_value_error(text: str) -> None:
    for expand in (
        lambda: expand_variables(text, ENVIRON),
        lambda: expand_path(text, Path("/etc/pg"), ENVIRON),
    ):
        try:
            assert isinstance(expand(), str)
        except ValueError as error:
            assert str(error).startswith(("uses", "has", "contains", "is empty"))
