"""``python -m tests.cuda [pytest arguments]``: builds the emulator, and runs these tests under it."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from tests.cuda import emulator

if __name__ == "__main__":
    library = emulator.build(sys.prefix)
    command = [sys.executable, "-m", "pytest", "-o", f"testpaths={Path(__file__).parent}", *sys.argv[1:]]
    os.execve(sys.executable, command, os.environ | {"LD_PRELOAD": str(library)})
