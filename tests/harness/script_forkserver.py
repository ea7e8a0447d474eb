"""A fork server (see ``tests.harness.forkserver``) that runs training scripts.

``python -m tests.harness.script_forkserver MODULE...`` preloads the given modules. A child's ``args`` are
its working directory, the script, and the script's arguments.
"""

from __future__ import annotations

import gc
import os
import runpy
import sys
from contextlib import redirect_stdout
from importlib import import_module

from tests.harness.forkserver import serve


def main(args):
    directory, *sys.argv = args
    os.chdir(directory)
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    gc.disable()  # collections slow down the imports
    with redirect_stdout(sys.stderr):  # stdout carries the server's events
        for name in sys.argv[1:]:
            import_module(name)
    gc.freeze()
    gc.enable()
    serve(main)
