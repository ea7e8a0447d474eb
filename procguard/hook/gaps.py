"""Reports a source of evidence that yields nothing, as a private API may after an upgrade."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from functools import cache


@cache
def report_gap(text: str) -> None:
    """Print what is missing and what follows from that, once per node."""
    if os.environ.get("LOCAL_RANK", "0") == "0":
        with suppress(OSError, ValueError):  # the script may have closed the stream
            print(f"procguard-run: {text}", file=sys.stderr)
