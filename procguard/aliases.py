"""Import paths of earlier releases, and where their contents are now.

An alias is created when it is first imported. It holds the same objects as the current modules, so
``isinstance`` checks and subclasses work across both paths.
"""

from __future__ import annotations

from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

_MANAGER = ("guard.process.manager", "guard.process.events", "guard.process.exits")
_MONITOR = ("guard.health.monitor", "guard.health.events")
_RECOVERY = ("guard.recovery.handler", "guard.recovery.failures", "guard.recovery.chain")
_STATE = ("guard.recovery.state",)

ALIASES: dict[str, tuple[str, ...]] = {
    # Release b3093b4
    "messages": ("wire.messages", "wire.snapshot_messages", "wire.protocol"),
    "status": ("cli.lighthouse_status",),
    "supervisor": (),
    "supervisor.guard": ("guard.guard",),
    "supervisor.manager": _MANAGER,
    "supervisor.monitor": _MONITOR,
    "supervisor.recovery": _RECOVERY,
    "supervisor.state": _STATE,
    # ProcGuard 0.x
    "adapters.base": ("adapters.communication.base", "transport.base"),
    "adapters.mock_adapter": ("adapters.communication.mock",),
    "adapters.zmq_adapter": ("adapters.communication.zmq",),
    "config.schema": ("config.guard", "config.worker"),
    "core.handler": _RECOVERY,
    "core.manager": _MANAGER,
    "core.monitor": _MONITOR,
    "core.state": _STATE,
    "utils": (),
    "utils.logger": ("system.logs",),
}
"""Old module to current modules, relative to ``procguard``. The first module that has a name provides it."""

RENAMED = {"messages": {"Killed": "OperatorAnswer", "KillResult": "OperatorResult"}}


class _AliasLoader(Loader):
    def exec_module(self, module: ModuleType) -> None:
        alias = module.__name__.removeprefix("procguard.")
        for target in reversed(ALIASES[alias]):
            contents = vars(import_module(f"procguard.{target}"))
            vars(module).update({name: value for name, value in contents.items() if name[0] != "_"})
        for old, new in RENAMED.get(alias, {}).items():
            setattr(module, old, getattr(module, new))


def find_alias(name: str) -> ModuleSpec | None:
    """Return the spec for an old module path, or None if ``name`` is not one."""
    alias = name.removeprefix("procguard.")
    if alias == "sim":
        return _find_simulator(name)
    if alias not in ALIASES:
        return None
    return ModuleSpec(name, _AliasLoader(), is_package=not ALIASES[alias])


def _find_simulator(name: str) -> ModuleSpec | None:
    """The simulator is not installed with the package, so its old path works in a source checkout only."""
    source = Path(__file__).parent.parent / "sim" / "__init__.py"
    found = find_spec("sim")
    return spec_from_file_location(name, source) if found and found.origin == str(source) else None
