"""Distinguishes installed code from the user's own. Pure."""

from __future__ import annotations

import re

_INSTALLED = re.compile(r"/(site|dist)-packages/|/lib(64)?/python3\.\d+t?/|^<frozen ")
_PROCGUARD = __file__.rpartition("/agent/hook/")[0] + "/"
"""torch imports ProcGuard's rendezvous plugin, so even an editable install must count as installed."""


def is_installed(path: str) -> bool:
    """Whether a file belongs to the standard library, ProcGuard, or a package that is not editable."""
    return path.startswith(_PROCGUARD) or bool(_INSTALLED.search(path))
