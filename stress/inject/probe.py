"""Runs at the entry of each function of the instrumented package. Uses only the standard library.

``INJECT`` holds a log's path and the sites to fail. Without any, every function is logged once.
"""

from __future__ import annotations

import json
import os
import sys
import threading
from typing import Any


class _Boundaries(threading.local):
    def __init__(self) -> None:
        self.entered: list[tuple[str, str]] = []


class Probe:
    def __init__(self) -> None:
        self._boundaries = _Boundaries()
        self.configure()

    def configure(self) -> None:
        """Read the environment. A forked worker calls this again."""
        plan = json.loads(os.environ.get("INJECT", "{}"))
        self._log = plan.get("log")
        self._sites = {site["function"]: site for site in plan.get("sites", ())}
        self._logged: set[tuple[str, str]] = set()
        self._scopes = ["everywhere"]
        if os.environ.get("REPLICA_GROUP_ID", os.environ.get("RANK")) == "1":
            self._scopes.append("one-rank")
        if os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0":
            self._scopes.append("restart")

    def enter(self, boundary: Any) -> None:
        self._boundaries.entered.append((boundary.name, boundary.kind.value))

    def leave(self) -> None:
        self._boundaries.entered.pop()

    def should_fail(self, function: str) -> bool:
        site = self._sites.get(function)
        if not self._log or (self._sites and not site):
            return False
        entered = self._boundaries.entered
        part, kind = entered[-1] if entered else ("", "")
        if site and (site["part"] != part or site["scope"] not in self._scopes):
            return False
        if (function, part) not in self._logged:
            if _is_importing():  # such an error would fail every test
                return False
            self._logged.add((function, part))
            log = os.open(self._log, os.O_WRONLY | os.O_APPEND)
            os.write(log, f"{json.dumps([function, part, kind, self._scopes])}\n".encode())
            os.close(log)
        return bool(site)


def _is_importing() -> bool:
    """Return whether the top level of one of ProcGuard's modules is running."""
    frame = sys._getframe().f_back
    while frame is not None:
        if frame.f_code.co_name == "<module>" and frame.f_globals["__name__"].startswith("procguard."):
            return True
        frame = frame.f_back
    return False


probe = Probe()
