"""Simulate a directory without access permission. This also works for root, which ignores permissions."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any

import pytest


def close(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make ``Path.stat`` raise ``PermissionError`` for everything inside ``folder``."""
    stat = Path.stat

    def refused(path: Path, **how: Any) -> os.stat_result:
        if folder in path.parents:
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
        return stat(path, **how)

    monkeypatch.setattr(Path, "stat", refused)
