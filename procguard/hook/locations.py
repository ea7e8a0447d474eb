"""Distinguishes installed code from the user's own by its path, without I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase

_INSTALLED = re.compile(r"/(site|dist)-packages/|/lib(64)?/python3\.\d+t?/|^<frozen ")
_PACKAGE = re.compile(r".*?/(?:site|dist)-packages/([^/.]+)")
_PROCGUARD = __file__.rpartition("/hook/")[0] + "/"
"""ProcGuard's package directory, which counts as installed code even in an editable install.

torch imports a ProcGuard plugin. If that plugin counted as user code, ``--warm-restart`` would refuse to
preload torch.
"""


def is_installed(path: str) -> bool:
    """Whether a file belongs to the standard library, ProcGuard, or a non-editable installed package."""
    return path.startswith(_PROCGUARD) or bool(_INSTALLED.search(path))


def unlisted_package(path: str, patterns: Iterable[str], module: str = "") -> str:
    """Return the name of the installed package that contains ``path``, unless it is allowlisted.

    ``patterns`` is the allowlist of packages that a warm restart may preload, with globs such as ``torch*``.
    Outside ``site-packages``, the path does not show the package, so it is taken from the name ``module``.
    Returns an empty string for allowlisted packages and for the standard library.
    """
    if match := _PACKAGE.match(path):
        package = match[1]
    elif path and not is_installed(path):
        package = module.partition(".")[0]
    else:
        return ""
    return "" if any(fnmatchcase(package, pattern) for pattern in patterns) else package
