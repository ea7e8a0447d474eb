"""``python -m procguard.agent.run_path SCRIPT ARGUMENTS``: a worker of ``procguard-run --run-path``.

The script runs as ``__main__``, and an uncaught exception is recorded for the agent.
"""

from __future__ import annotations

import runpy
import sys

from procguard.agent.files.error_files import record


@record
def main() -> None:
    """Run the script."""
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
