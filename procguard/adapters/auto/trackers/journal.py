"""``Journal``: a copy of what the script has logged, which survives a kill. A tracker's queue does not.

Weights & Biases and MLflow deliver entries in the background. After a restart, their patches read this copy
to send the missing entries, and to recognize those that the script logs again.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any


class Journal:
    """A file with one JSON array per line."""

    def __init__(self, path: Path) -> None:
        self._path = path
        path.parent.mkdir(parents=True, exist_ok=True)

    def __iter__(self) -> Iterator[list[Any]]:
        with suppress(FileNotFoundError), self._path.open("rb") as file:
            for line in file:
                try:
                    entry = json.loads(line)
                except ValueError:  # a write was interrupted
                    continue
                yield entry

    def extend(self, entries: Sequence[Sequence[Any]]) -> None:
        if entries:
            # Closing the file makes NFS send it. The leading newline ends an interrupted line.
            with self._path.open("a", encoding="ascii") as file:
                file.write("".join(f"\n{json.dumps(entry)}" for entry in entries))
