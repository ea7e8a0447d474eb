"""``python -m tests.cuda [pytest arguments]``: builds the emulator, and runs these tests under it."""

from __future__ import annotations

import os
import sys

from tests.cuda import emulator
from tests.cuda.tables import TABLES

if __name__ == "__main__":
    library = emulator.build(sys.prefix)
    plugins = "-p", "tests.cuda.tables", "-p", "tests.cuda.audit"
    options = *plugins, "-o", f"testpaths=tests/cuda {' '.join(TABLES)}"
    command = [sys.executable, "-m", "pytest", *options, *sys.argv[1:]]
    os.execve(sys.executable, command, os.environ | {"LD_PRELOAD": str(library)})
