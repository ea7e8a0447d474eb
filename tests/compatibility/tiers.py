"""Leaves the older and the repeated cases of a test to the release check."""

from __future__ import annotations

import pytest


def cases(values, *, in_ci):
    """Return a test's parameters. Those that are not ``in_ci`` get the ``release`` marker."""
    values = list(values)
    assert set(in_ci) <= set(values)
    parameters = []
    for value in values:
        arguments = value if isinstance(value, tuple) else (value,)
        parameters.append(pytest.param(*arguments, marks=() if value in in_ci else pytest.mark.release))
    return parameters
