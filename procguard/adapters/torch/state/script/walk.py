"""Lists the values that the running script holds, for diagnostics. Runs none of the script's code.

``numbers`` and the rehearsal's ``probe.variables`` compare these values across a restart, to name state that
was not saved. The *script* is all code outside of installed libraries.
"""

from __future__ import annotations

import os
import sys
from collections import deque
from collections.abc import Container, Iterator
from contextlib import suppress
from functools import cache
from itertools import islice
from types import FunctionType, GeneratorType, ModuleType
from typing import Any, NamedTuple

from procguard.adapters.torch.internals.frames import running_frames, variables_of
from procguard.adapters.torch.state import objects
from procguard.adapters.torch.state.values import SCALARS
from procguard.hook.distributions import file_of, is_installed_module

ITEMS_MAX = 16
_NOT_SEARCHED = frozenset({"procguard", "tqdm", "rich", "numpy", *sys.stdlib_module_names})


class Variable(NamedTuple):
    path: str
    """An expression, such as ``saver.best``."""
    place: str
    """The name of the source file, and that of the function if a caller there uses the same name."""
    value: Any
    depth: int = 0

    @property
    def label(self) -> str:
        return f"`{self.path}` ({self.place})"


def script_variables(
    depth_max: int, count_max: int, skipped: Container[str | None] = (), *, into_generators: bool = False
) -> Iterator[Variable]:
    """Yield the variables of the script's running functions, and then what they hold, nearest first.

    The objects of the packages in ``skipped`` are not searched. ``into_generators`` adds the variables of the
    script's suspended generators.
    """
    pending = deque(_roots())
    count = len(pending)
    seen: set[int] = set()
    while pending:
        variable = pending.popleft()
        value = variable.value
        if type(value) in SCALARS:
            yield variable
            continue
        if id(value) in seen:
            continue
        seen.add(id(value))
        yield variable
        is_searched = into_generators or type(value) is not GeneratorType
        if is_searched and variable.depth < depth_max and count < count_max:
            members = list(islice(_members(variable, skipped), count_max - count))
            count += len(members)
            pending += members


def _roots() -> Iterator[Variable]:
    """Yield the globals and locals of the script's running functions, outermost first."""
    taken: set[tuple[str, str]] = set()
    files: set[str] = set()
    # A reference to this function's own frame would form a cycle, and keep the script's tensors alive.
    frames = [frame for frame in running_frames() if _is_of_script(frame.f_globals.get("__name__"))]
    for frame in reversed(frames):
        code = frame.f_code
        scopes = [] if code.co_filename in files else [dict(frame.f_globals)]
        files.add(code.co_filename)
        if code.co_name != "<module>":
            scopes.append(variables_of(frame))
        file = os.path.basename(code.co_filename)
        for scope in scopes:
            for name, value in scope.items():
                if not name.startswith("__"):
                    yield Variable(name, f"{file}, {code.co_name}" if (name, file) in taken else file, value)
                    taken.add((name, file))
        # An inner variable must keep its label when an outer one of that name is assigned later.
        declared = code.co_names if code.co_name == "<module>" else (*code.co_varnames, *code.co_cellvars)
        taken.update((name, file) for name in declared)


def _members(owner: Variable, skipped: Container[str | None]) -> Iterator[Variable]:
    """Yield the items or attributes of a variable's value.

    Types are tested with ``issubclass``, because ``isinstance`` would make a lazy proxy load.
    """
    value = owner.value
    kind = type(value)
    members: dict[str, Any] = {}
    if issubclass(kind, dict):
        items = list(islice(dict.items(value), 4 * ITEMS_MAX))
        members = {f"[{key!r}]": item for key, item in items if type(key) in SCALARS}
    elif kind in (list, tuple, deque):
        if len(value) <= ITEMS_MAX:
            members = {f"[{index}]": item for index, item in enumerate(list(value))}
    elif kind is GeneratorType:
        frame = value.gi_frame
        # The variables of a running generator are among the roots.
        if frame and not value.gi_running and _is_of_script(frame.f_globals.get("__name__")):
            members = {f".{name}": item for name, item in variables_of(frame).items() if name.isidentifier()}
    elif (library := _library_of(value)) not in skipped:
        hidden = "_" if library else "__"
        attributes = _attributes(value, library)
        if library is None:
            attributes |= objects.slot_values(value)
        members = {f".{key}": item for key, item in attributes.items() if not str(key).startswith(hidden)}
    for suffix, member in members.items():
        yield Variable(owner.path + suffix, owner.place, member, owner.depth + 1)


def _library_of(value: Any) -> str | None:
    kind = type(value)
    if kind in objects.NAMESPACES:
        return None
    if kind is ModuleType:
        return _library_of_module(str(vars(value).get("__name__")))
    is_code = kind is FunctionType or issubclass(kind, type)
    return _library_of_module(str(value.__module__ if is_code else kind.__module__))


def _attributes(value: Any, library: str | None) -> dict[str, Any]:
    kind = type(value)
    if library in _NOT_SEARCHED or (library and issubclass(kind, (ModuleType, FunctionType, type))):
        return {}
    only_displays = kind.__name__.endswith(("ProgressBar", "ProgressCallback", "Timer"))
    if only_displays or not kind.__dictoffset__:
        return {}
    try:
        attributes = dict(object.__getattribute__(value, "__dict__"))
    except (AttributeError, TypeError):
        return {}
    if kind is FunctionType:
        for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            with suppress(ValueError):  # not assigned yet
                attributes[name] = cell.cell_contents
    if isinstance(attributes.get("_modules"), dict):  # most private attributes of a module are PyTorch's
        own = {key: item for key, item in attributes.items() if key[0] != "_" or type(item) in (int, float)}
        return own | dict(attributes["_modules"])
    return attributes


def _is_of_script(module: object) -> bool:
    return _library_of_module(str(module)) is None


@cache
def _library_of_module(module: str) -> str | None:
    """Return the installed package of a module, also outside ``site-packages``. None means the script."""
    if module != "__main__" and is_installed_module(module, file_of(module)):
        return module.partition(".")[0]
    return objects.library_of_module(module)
