"""Names the objects that training changes, and that ``Checkpointer`` was not given. This only warns.

The script's variables are searched when its first step ends, and after 1, 2, 4 and so on epochs. What is
found is compared after 2, 4, 8 and so on steps and after each epoch, so the cost vanishes in a long job.
"""

from __future__ import annotations

import logging
import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from types import FrameType, FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import nn

from procguard.adapters.torch import internals
from procguard.adapters.torch.internals.frames import running_frames, variables_of
from procguard.adapters.torch.state import objects, rng
from procguard.adapters.torch.state.data.contents import checksums_of
from procguard.adapters.torch.state.data.tracker import sample_checksum
from procguard.adapters.torch.state.graph import getter_of
from procguard.adapters.torch.state.signatures import is_dense
from procguard.adapters.torch.state.values import SCALARS
from procguard.arrays.dtensors import local
from procguard.containment.causes import reading_script_objects
from procguard.containment.parts import WARNINGS
from procguard.system.logs import once_per_console

DEPTH_MAX = 3
ITEMS_MAX = 256
"""The search goes this deep into a variable, and skips longer containers."""
SEARCHED_MAX = 5_000
"""The search ends after this many objects."""
TENSORS_MAX = 8
"""A fingerprint samples about this many tensors of an object."""
SAVED_MAX = 500_000
"""If the saved objects hold more objects than this, the search is abandoned."""
SAVED_ITEMS_MAX = 20_000
"""A longer container in a saved object is taken for data."""
_OPAQUE = (type, ModuleType, FrameType, logging.Logger, torch.Tensor)

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


@dataclass
class _Suspect:
    """An unsaved object, which is named in the warning once its fingerprint changes."""

    get: Callable[[], Any]
    """A weak reference, if the object supports one."""
    seed: int | None
    fingerprint: Any
    changes_to_ignore: int


@WARNINGS.methods
class ForgottenState:
    """Watches the script's schedulers, optimizers, modules and generators that are not saved.

    ``given`` has the objects that are saved. Whatever they hold counts as saved too.
    """

    def __init__(self, model: nn.Module, given: list[Any]) -> None:
        self._model = model
        self._given = given
        self._steps = self._epochs = 0
        self._suspects: dict[str, _Suspect] = {}
        self._named: set[str] = set()
        self._is_search_due = True

    def step_ended(self, loaders: Iterable[Any] = ()) -> None:
        self._steps += 1
        is_search_due, self._is_search_due = self._is_search_due, False
        with reading_script_objects():
            if is_search_due:
                self._search([*self._given, *loaders])
            if is_search_due or self._steps.bit_count() == 1:
                self._compare()

    def epoch_ended(self) -> None:
        """Compare the suspects, and schedule another search if one is due.

        An average of the weights may begin in a late epoch, and a teacher may be copied in each.
        """
        self._epochs += 1
        self._is_search_due |= self._epochs.bit_count() == 1
        with reading_script_objects():
            self._compare()

    def _search(self, given: list[Any]) -> None:
        shapes = {
            parameter.shape for parameter in self._model.parameters() if not nn.parameter.is_lazy(parameter)
        }
        found = list(_stateful_objects({*map(id, given), id(self._model)}, shapes))
        saved = _held_by(given) if found else set()
        for path, value in found:
            name = f"{path} ({type(value).__name__})"
            if _is_saved(value, saved):
                continue
            if name in self._suspects and isinstance(value, nn.Module):
                # ``teacher = deepcopy(model)`` in each epoch changes the weights by replacing the module.
                self._suspects[name].get = getter_of(value)
            elif not any(suspect.get() is value for suspect in self._suspects.values()):
                # An evaluation that seeds its generator leaves it in the same state each time but the first.
                ignored = 1 if rng.is_generator(value) else 0
                self._suspects[name] = _Suspect(
                    getter_of(value), _seed_of(value), _fingerprint(value), ignored
                )

    def _compare(self) -> None:
        changed = []
        for name, suspect in self._suspects.items():
            if name in self._named or (value := suspect.get()) is None or _seed_of(value) != suspect.seed:
                continue  # a script may derive a generator's state from a seed, such as the step
            before = suspect.fingerprint
            suspect.fingerprint = _fingerprint(value)
            if before != suspect.fingerprint:
                suspect.changes_to_ignore -= 1
            if suspect.changes_to_ignore < 0:
                changed.append(name)
        if changed:
            self._named.update(changed)
            _log.warning(
                "Training changes %s, which Checkpointer was not given. After a restart, that state starts "
                "over. To save it, pass it in Checkpointer(..., state={...})",
                ", ".join(changed),
            )


def _is_saved(value: Any, saved: set[int]) -> bool:
    """Return whether ``saved``, the IDs and tensor addresses from ``_held_by``, covers an object."""
    tensors = [*_tensors_of(value), *(value.buffers() if isinstance(value, nn.Module) else ())]
    # The script may have passed ``vars(value)`` instead of the object.
    if id(value) in saved or id(getattr(value, "__dict__", value)) in saved:
        return True
    # A wrapper around the model, for example, has no tensors of its own.
    return bool(tensors) and all(_address(tensor) in saved for tensor in tensors)


def _is_script_class(kind: type) -> bool:
    return objects.library_of(kind) is None


def _script_variables() -> Iterator[tuple[str, Any]]:
    for frame in running_frames():
        if objects.library_of_module(str(frame.f_globals.get("__name__"))) is None:
            yield from variables_of(frame).items()
            yield from list(frame.f_globals.items())


def _stateful_objects(seen: set[int], shapes: set[torch.Size]) -> Iterator[tuple[str, Any]]:
    """Yield the path and the value of each object in the script's variables that may be training state.

    Types are tested with ``issubclass``, because ``isinstance`` would make a lazy proxy load.
    """
    pending = deque((name, value, 0) for name, value in _script_variables() if not name.startswith("__"))
    while pending and len(seen) < SEARCHED_MAX:
        name, value, depth = pending.popleft()
        kind = type(value)
        if kind in SCALARS or id(value) in seen or issubclass(kind, _OPAQUE):
            continue
        seen.add(id(value))
        items: dict[str, Any] = {}
        has_state = hasattr(kind, "state_dict")
        # A hand-written scheduler may have ``step`` but no ``state_dict``.
        can_step = hasattr(kind, "step") and _is_script_class(kind)
        is_candidate = has_state or can_step
        if issubclass(kind, rng.GENERATORS) or (is_candidate and _is_training_state(value, shapes)):
            if not issubclass(kind, random.SystemRandom):  # which has no state
                yield name, value
        elif kind in (dict, list, tuple) and len(value) <= ITEMS_MAX:
            pairs = value.items() if kind is dict else enumerate(value)
            items = {f"{name}[{key!r}]": item for key, item in pairs if type(key) in SCALARS}
        elif has_state or kind in objects.NAMESPACES or _is_script_class(kind):
            # A holder, such as the script's own trainer, is searched. A dataset or loader is not.
            is_data = hasattr(kind, "__len__") or hasattr(kind, "__iter__")
            members = {} if is_data else getattr(value, "__dict__", {})
            items = {f"{name}.{key}": member for key, member in members.items()}
        if depth < DEPTH_MAX:
            pending += [(path, item, depth + 1) for path, item in items.items()]


def _is_training_state(value: Any, shapes: set[torch.Size]) -> bool:
    """Return whether an object looks like an optimizer, a scheduler, a model or a copy of its weights.

    Meters and metrics have a ``state_dict`` too, but do not affect the weights.
    """
    if isinstance(value, (torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler, torch.amp.GradScaler)):
        return True
    if isinstance(value, nn.Module):
        return bool(_tensors_of(value))
    members = getattr(value, "__dict__", {}).values()
    if any(isinstance(member, nn.Module) for member in members):
        return False  # its members are searched instead
    is_scheduler = hasattr(type(value), "step") and (
        "optimizer" in getattr(value, "__dict__", ())
        or any(isinstance(member, torch.optim.Optimizer) for member in members)
    )
    return is_scheduler or any(tensor.ndim > 1 and tensor.shape in shapes for tensor in _tensors_of(value))


def _tensors_of(value: Any) -> list[torch.Tensor]:
    if isinstance(value, nn.Module):
        return list(value.parameters())
    holder = dict(value.state) if isinstance(value, torch.optim.Optimizer) else getattr(value, "__dict__", {})
    return [leaf for leaf in internals.tree_leaves(list(holder.values())) if isinstance(leaf, torch.Tensor)]


def _seed_of(value: Any) -> int | None:
    return value.initial_seed() if isinstance(value, torch.Generator) else None


def _fingerprint(value: Any) -> Any:
    """Return a cheap sample of an object's numbers and tensors.

    This calls no ``state_dict``, which may be a collective or have side effects.
    """
    if rng.is_generator(value):
        return [checksums_of(leaf) for leaf in internals.tree_leaves(rng.state_of(value))]
    tensors = _tensors_of(value)
    sampled = tensors[:: len(tensors) // TENSORS_MAX + 1] + tensors[-1:]
    members = {} if isinstance(value, (nn.Module, torch.optim.Optimizer)) else vars(value)
    numbers = [repr(member) for member in members.values() if type(member) in (int, float)]
    return numbers, sample_checksum(local(tensor) for tensor in sampled if is_dense(tensor))


def _address(tensor: torch.Tensor) -> int:
    return local(tensor).data_ptr() if is_dense(tensor) else id(tensor)


def _held_by(given: Iterable[Any]) -> set[int]:
    """Return the IDs of all objects that ``given`` may save, and the addresses of their tensors."""
    # The global generators are always saved. Python's and NumPy's are reached through their bound methods.
    pending: list[Any] = [*given, torch.default_generator, *torch.cuda.default_generators, random.random]
    pending.append(getattr(np.random.rand, "__self__", None))
    held: set[int] = set()
    for value in pending:
        kind = type(value)
        if kind in SCALARS or id(value) in held:
            continue
        held.add(id(value))
        if len(held) > SAVED_MAX:
            raise OverflowError("too many objects to tell which ones are saved")
        if issubclass(kind, torch.Tensor):
            held.add(_address(value))
        elif kind is FunctionType:
            pending += _used_by(value) if objects.library_of_module(str(value.__module__)) is None else ()
        elif not (issubclass(kind, _OPAQUE) or objects.library_of(kind) == "procguard"):
            is_data = kind in objects.CONTAINERS and len(value) > SAVED_ITEMS_MAX
            pending += () if is_data else (*internals.referents(value), getattr(kind, "state_dict", None))
    return held


def _used_by(function: FunctionType) -> list[Any]:
    """Return the closure cells and the globals that a function refers to.

    A script's ``state_dict`` may read global variables, or those of an enclosing function.
    """
    return [*(function.__closure__ or ()), *map(function.__globals__.get, function.__code__.co_names)]
