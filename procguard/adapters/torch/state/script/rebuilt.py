"""Two corrections for cases in which restoring a module's attributes would harm a ``Checkpointer`` script.

A resume restores each attribute that training has changed. ``UnchangedEntries`` and ``GuardedHooks`` then put
some of the restarted script's own values back. ``JobState`` calls their ``save`` for each snapshot, and their
``load`` on a resume. ``load`` returns the names of what it could not restore, which here is nothing.
``after_load`` runs once the attributes are restored.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypedDict

from torch import nn

from procguard.adapters.torch import internals
from procguard.adapters.torch.state.objects import declaration_of, library_of, members_of
from procguard.adapters.torch.state.values import SCALARS
from procguard.system.logs import once_per_console

ENTRIES_MAX = 1000
DEPTH_MAX = 4
_OF_EVERY_MODULE = frozenset(vars(nn.Module()))

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class EntriesRecord(TypedDict):
    changed: dict[str, list[str]]
    """The keys that training has changed, added or removed, for each dictionary that it has touched."""


class UnchangedEntries:
    """Keeps the script's values for those entries of a module's dictionaries that training has not changed.

    If training counts in ``self.cfg["calls"]``, all of ``cfg`` is saved. A user who edits ``cfg["dropout"]``
    between two launches would get the old value back, so ``after_load`` sets the new one again.

    State that the script saves explicitly is restored whole: the dictionaries in ``declared``, and the
    modules that define how their state is saved (``declaration_of``).
    """

    record_type = EntriesRecord

    def __init__(self, model: nn.Module, declared: Iterable[Any]) -> None:
        skipped = set(map(id, declared))
        self._live: dict[str, dict[Any, Any]] = {}
        for path, module in model.named_modules(prefix="model"):
            if declaration_of(module) is None:
                members = {
                    key: value for key, value in members_of(module).items() if id(value) not in skipped
                }
                self._live.update(_dictionaries_in(path, members, DEPTH_MAX))
        self._initial = {path: _scalars_in(entries) for path, entries in self._live.items()}
        self._changed: dict[str, set[str]] = {path: set() for path in self._live}
        self._has_loaded = False
        """A checkpoint of c66d7425 lacks this record, so ``load`` is not called, and nothing is corrected."""

    def save(self) -> EntriesRecord:
        for path, entries in self._live.items():
            differing = _scalars_in(entries).items() ^ self._initial[path].items()
            self._changed[path].update(key for key, _ in differing)
        return EntriesRecord(changed={path: sorted(keys) for path, keys in self._changed.items() if keys})

    def load(self, record: EntriesRecord) -> list[str]:
        self._has_loaded = True
        for path, keys in self._changed.items():
            keys.update(record["changed"].get(path, ()))
        return []

    def after_load(self) -> None:
        """Call whenever the attributes have been restored."""
        if not self._has_loaded:
            return
        for path, entries in self._live.items():
            for key, value in self._initial[path].items():
                if key not in self._changed[path]:
                    entries[key] = value


def _dictionaries_in(path: str, members: dict[Any, Any], depth: int) -> Iterator[tuple[str, dict[Any, Any]]]:
    for key, value in members.items():
        if depth and type(key) is str and type(value) is dict and 0 < len(value) <= ENTRIES_MAX:
            yield f"{path}.{key}", value
            yield from _dictionaries_in(f"{path}.{key}", value, depth - 1)


def _scalars_in(entries: dict[Any, Any]) -> dict[str, Any]:
    return {key: value for key, value in entries.items() if type(key) is str and type(value) in SCALARS}


class HooksRecord(TypedDict):
    added: dict[str, int]
    """For each module with a changed flag, the number of hooks that it has gained during training."""


class GuardedHooks:
    """Resets a flag such as ``has_hook`` if the hook that it stands for is missing after a resume.

    A resume restores the flag in this ``forward``, but a hook cannot be saved::

        if not self.has_hook:
            self.layer.register_forward_hook(...)
            self.has_hook = True

    Whether the script registers the hook again elsewhere is known only when the module is first called, so
    the flag keeps its saved value until then.
    """

    record_type = HooksRecord

    def __init__(self, model: nn.Module) -> None:
        self._modules = {
            path: module
            for path, module in model.named_modules(prefix="model")
            if library_of(type(module)) is None
        }
        self._initial_flags = {path: _flags_of(module) for path, module in self._modules.items()}
        self._initial_hook_counts = {path: _count_hooks(module) for path, module in self._modules.items()}
        self._pending_checks: dict[str, Any] = {}
        self._added: dict[str, int] = {}

    def save(self) -> HooksRecord:
        for path in self._modules:
            if path not in self._pending_checks and self._changed_flags(path):
                self._added[path] = self._gained_hooks(path)
        return HooksRecord(added={path: count for path, count in self._added.items() if count > 0})

    def load(self, record: HooksRecord) -> list[str]:
        self._added = dict(record["added"])
        for path in (self._added.keys() & self._modules.keys()) - self._pending_checks.keys():
            self._pending_checks[path] = self._modules[path].register_forward_pre_hook(
                _Check(self._check, path)
            )
        return []

    def _gained_hooks(self, path: str) -> int:
        return _count_hooks(self._modules[path]) - self._initial_hook_counts[path]

    def _changed_flags(self, path: str) -> list[str]:
        initial = self._initial_flags[path]
        return [key for key, value in _flags_of(self._modules[path]).items() if initial.get(key) != value]

    @internals.outside_of_dynamo
    def _check(self, path: str) -> None:
        self._pending_checks.pop(path).remove()
        changed = self._changed_flags(path)
        if self._gained_hooks(path) >= self._added[path] or not changed:
            return
        if len(changed) > 1:
            _log.warning(
                "%s lacks a hook that training had registered. If one of %s guards it, reset that flag",
                path,
                ", ".join(changed),
            )
            return
        (key,) = changed
        members = vars(self._modules[path])
        if key in self._initial_flags[path]:
            members[key] = self._initial_flags[path][key]
        else:
            del members[key]
        _log.warning("Resuming with the initial %s.%s, because a hook of that module is not saved", path, key)


class _Check:
    """A forward hook. In a copy or a pickle of the model, it does nothing."""

    def __init__(self, check: Callable[[str], None] | None = None, path: str = "") -> None:
        self._check = check
        self._path = path

    def __call__(self, *_: Any) -> None:
        if self._check is not None:
            self._check(self._path)

    def __reduce__(self) -> tuple[Any, ...]:
        return _Check, ()


def _flags_of(module: nn.Module) -> dict[str, bool | None]:
    return {
        key: value
        for key, value in vars(module).items()
        if (value is None or type(value) is bool) and key not in _OF_EVERY_MODULE
    }


def _count_hooks(module: nn.Module) -> int:
    """Count the hooks of a module and of the library layers below it.

    The script's other modules answer for their own hooks.
    """
    own = [hook for hook in internals.hooks_of(module) if not isinstance(hook, _Check)]
    layers = [child for child in module.children() if library_of(type(child)) is not None]
    return len(own) + sum(map(_count_hooks, layers))
