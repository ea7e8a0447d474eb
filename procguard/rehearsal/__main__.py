"""The program that replaces ``procguard-run`` when its command line has ``--rehearse``."""

from __future__ import annotations

import sys

from procguard.rehearsal.command import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
