"""``python -m procguard.agent``: the same as ``procguard-run``."""

from __future__ import annotations

from procguard.entrypoints import run

if __name__ == "__main__":
    run()
