"""Distinguishes installed code from the user's own."""

from __future__ import annotations

import os
import re

_INSTALLED = re.compile(r"/(site|dist)-packages/|/lib(64)?/python3\.\d+t?/|^<frozen ")
_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep


def is_installed(path: str) -> bool:
    """Whether a file belongs to the standard library or an installed package. Editable installs do not."""
    return path.startswith(_STANDARD_LIBRARY) or bool(_INSTALLED.search(path))
