"""Records which version of each of the user's source files an attempt has loaded, to find later edits.

It runs in the workers. A restart reads the files again, so an edit would silently change a running job.
``agent.group.edited_sources`` compares the attempts' checksums, and the launcher warns of a difference.
"""

from __future__ import annotations

import json
import os
import sys
import zlib
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from procguard.containment import parts
else:
    from . import parts

FILE_NAME = "sources.jsonl"
"""In the hooks' directory. Each line has a path, the number of an attempt, and a checksum."""
_LIBRARIES = tuple(f"{os.path.dirname(path)}/" for path in (os.__file__, os.path.dirname(__file__)))


def record_sources(directory: str) -> None:
    """Record the script now, and each module when it is imported."""
    log_path = os.path.join(directory, FILE_NAME)
    attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "")
    pid = os.getpid()
    get_filename = SourceFileLoader.get_filename
    recorded: set[str] = set()

    @parts.WARNINGS.function()
    def record(path: str) -> None:
        if "-packages/" in path or path.startswith(_LIBRARIES) or path in recorded or os.getpid() != pid:
            return
        recorded.add(path)
        with suppress(OSError), open(path, "rb") as source, open(log_path, "a", encoding="ascii") as file:
            file.write(json.dumps([os.path.abspath(path), attempt, zlib.crc32(source.read())]) + "\n")

    # An import calls this just before it reads the file. It has returned before any traceback could show it.
    def get_recorded_filename(loader: Any, *args: Any, **kwargs: Any) -> str:
        path = get_filename(loader, *args, **kwargs)
        record(str(path))
        return path

    SourceFileLoader.get_filename = get_recorded_filename  # type: ignore[method-assign, assignment]
    if os.path.isfile(sys.argv[0]):  # reading a pipe would empty it
        record(sys.argv[0])
