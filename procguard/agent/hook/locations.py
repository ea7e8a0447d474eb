"""Distinguishes installed code from the user's own. Pure."""

from __future__ import annotations

import re

_INSTALLED = re.compile(r"/(site|dist)-packages/|/lib(64)?/python3\.\d+t?/|^<frozen ")


def is_installed(path: str) -> bool:
    """Whether a file belongs to the standard library or an installed package. Editable installs do not."""
    return bool(_INSTALLED.search(path))
