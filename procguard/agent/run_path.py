"""The worker entry point for ``procguard-run --run-path``.

``python -m procguard.agent.run_path SCRIPT ARGUMENTS`` runs the script as ``__main__``, and writes an
uncaught exception to the worker's error file.
"""

from __future__ import annotations

import runpy
import sys

from procguard.agent.workers.error_files import record


@record
def main() -> None:
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
