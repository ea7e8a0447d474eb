"""What a worker's exit handlers leave to the launcher, because only the launcher learns the exit status.

After ``raise SystemExit(status)``, an exit handler cannot tell a success from a failure. It appends what a
success requires to a file, which the launcher reads if the worker exits with 0.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path

import msgspec

from procguard.env import ON_SUCCESS_FILE
from procguard.system.decoding import resolved


class Deferred(msgspec.Struct, frozen=True):
    error: str = ""
    """Why the worker's result must count as a usage error."""
    file: tuple[str, str, str] | None = None
    """A checkpoint directory, and the name and the text of a file to write there if the job succeeds."""


def can_defer() -> bool:
    return bool(ON_SUCCESS_FILE.read(os.environ))


def defer(action: Deferred) -> bool:
    """Return whether a launcher will get ``action``."""
    if path := ON_SUCCESS_FILE.read(os.environ):
        with suppress(OSError), open(str(path), "a", encoding="utf-8") as file:
            print(json.dumps(msgspec.to_builtins(action)), file=file, flush=True)
            return True
    return False


def read_deferred(path: Path) -> list[Deferred]:
    try:
        lines = path.read_bytes().splitlines()
        return [msgspec.convert(json.loads(line), resolved(Deferred)) for line in lines]
    except (OSError, ValueError, msgspec.ValidationError):  # a full disk can leave half a line
        return []
