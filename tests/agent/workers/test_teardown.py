"""After an uncaught exception, a worker skips Python's final garbage collection, and loses no output."""

from __future__ import annotations

import gzip
import subprocess
import sys

import pytest

SCRIPT = """
import atexit, gc, gzip, sys
from procguard.hook.teardown import skip_collection_after_exception
frozen = gc.get_freeze_count()
atexit.register(lambda: print(gc.get_freeze_count() > frozen))
atexit.register(skip_collection_after_exception)
log = {}(sys.argv[1], "wt")
log.write("last words")
{}
"""


@pytest.mark.parametrize(
    ("opener", "ending", "is_skipped"),
    [("open", "1 / 0", True), ("gzip.open", "1 / 0", False), ("open", "", False)],
)
def test_files_that_were_left_open_are_complete(tmp_path, opener, ending, is_skipped):
    command = [sys.executable, "-c", SCRIPT.format(opener, ending), tmp_path / "log"]
    assert subprocess.run(command, capture_output=True, text=True, check=False).stdout == f"{is_skipped}\n"
    content = (tmp_path / "log").read_bytes()
    assert (content if opener == "open" else gzip.decompress(content)) == b"last words"
