"""``python -m ... OUTPUT SYSFS``: writes the state of each InfiniBand port, as JSON.

Reading a state queries the adapter's firmware, which can block, so ``hardware`` runs this as a subprocess.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path


def _state(port: Path) -> str:
    try:
        return (port / "state").read_text(encoding="ascii").partition(":")[2].strip()  # as in "4: ACTIVE"
    except (OSError, UnicodeError):
        return ""


if __name__ == "__main__":
    ports = sorted(Path(sys.argv[2]).glob("*/ports/*"))
    states = {f"{port.parent.parent.name}:{port.name}": _state(port) for port in ports}
    Path(sys.argv[1]).write_text(json.dumps(states), encoding="utf-8")
