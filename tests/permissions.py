"""Simulate a directory without access permission. This also works for root, which ignores permissions."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any

import pytest


def deny_access(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make ``os.stat`` raise ``PermissionError`` for everything inside ``directory``."""
    stat = os.stat

    def denied_stat(path: Any, **options: Any) -> os.stat_result:
        if directory in Path(str(path)).parents:
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", denied_stat)
    monkeypatch.setattr(Path, "stat", denied_stat)  # Python 3.10 has bound the original function
