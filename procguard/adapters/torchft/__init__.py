"""Run torchft on ProcGuard, with drop-in replacements for the classes of ``torchft.coordination``.

There are three ways to use it::

    torchrun ... -m procguard.adapters.torchft train.py ...    # run an unmodified training script
    from procguard.adapters import torchft; torchft.install()  # or add this at the top of the script
    from procguard.adapters.torchft import LighthouseClient    # or use the classes directly

Names, arguments, attributes, and exceptions match ``torchft._torchft``. The classes use ProcGuard's wire
protocol and require a ``procguard-lighthouse``. See docs/guides/migrating-from-torchft.md for the
differences. Only ``install`` requires PyTorch.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from procguard.adapters.torchft.installation import install
    from procguard.adapters.torchft.lighthouse_client import LighthouseClient
    from procguard.adapters.torchft.lighthouse_server import LighthouseServer
    from procguard.adapters.torchft.manager_client import ManagerClient
    from procguard.adapters.torchft.manager_server import ManagerServer
    from procguard.adapters.torchft.results import Quorum, QuorumMember, QuorumResult, Timestamp

__all__ = [
    "LighthouseClient",
    "LighthouseServer",
    "ManagerClient",
    "ManagerServer",
    "Quorum",
    "QuorumMember",
    "QuorumResult",
    "Timestamp",
    "install",
]

_MODULES = {
    "LighthouseClient": "lighthouse_client",
    "LighthouseServer": "lighthouse_server",
    "ManagerClient": "manager_client",
    "ManagerServer": "manager_server",
    "install": "installation",
}


def __getattr__(name: str) -> Any:
    if name in __all__:
        return getattr(import_module(f"{__name__}.{_MODULES.get(name, 'results')}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
