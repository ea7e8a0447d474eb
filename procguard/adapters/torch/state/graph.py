"""Names the objects that exist when training begins, by the path on which they are first reached.

A restarted script builds the same objects, so a path identifies an object across processes. The graph keeps
no object alive that supports weak references, since a script may drop a model to free its memory.

The search is breadth-first, and a path looks like ``trainer.state``. An object that may hold training state
is *watched*: it gets a ``Node``, and ``Attributes`` saves the changes of its members. Other objects only get
a name, so that references to them can be saved.

A *value* (a container, tensor, array or RNG) is saved whole with its owner, so it needs no path of its own. A
*part* is an object whose attributes may be training state: a module, a dataset, an object of one of the
script's classes, or a library's object that has a ``state_dict`` or comes from its owner's library. Only
roots and parts are watched. The *script* is all code outside of installed libraries, for which ``library_of``
returns None.

A ``frozendict`` counts as an object here, because checkpoints refer to it by its path. Its items are watched
as the members of a ``FrozenItems``. They are searched last, so that no other object's path depends on them.
"""

from __future__ import annotations

import inspect
import io
import logging
import sys
import weakref
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, partial
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.data import Sampler

from procguard.adapters.torch.state import objects, rng
from procguard.adapters.torch.state.values import FROZEN_DICT, SCALARS
from procguard.containment.error_log import record_skipped_value

ITEMS_MAX = 10_000
DATA_ITEMS_MAX = 256
"""The objects in a larger container are data, not parts of their owner. Datasets have the second limit."""
OBJECTS_MAX = 200_000
NESTING_MAX = 12
ADDRESSES_FROM = 1 << 32
"""An integer key of at least this size is taken for the ``id`` of an object."""
LIBRARY_DEPTH_MAX = 6
"""How many objects of libraries may follow each other on a path. Submodules do not count."""
FROZEN_ITEMS = ".items()"
"""Follows the path of a ``frozendict`` in the paths of its items."""

_MUTABLE = (dict, list, set, deque, bytearray, np.ndarray, torch.Tensor)
_LEAVES = frozenset({*SCALARS, torch.Tensor})
_OWN_OR_STANDARD = frozenset({None, *sys.stdlib_module_names})
_REPORTING_LIBRARIES = frozenset(["procguard", "tensorboardX", "wandb", "mlflow", "evaluate"])
_PREPROCESSORS = frozenset(
    ["PreTrainedTokenizerBase", "ProcessorMixin", "ImageProcessingMixin", "FeatureExtractionMixin"]
)
_STATELESS = (logging.Logger, type, torch.qscheme, torch.layout, torch.memory_format)


@dataclass
class Node:
    """An object whose members are watched."""

    path: str
    get: Callable[[], Any]
    """Returns the object, or None once it has been freed."""
    is_data: bool
    """Whether it belongs to a dataset or collate function, whose large members are samples or caches."""
    with_tensors: bool
    """Whether it is a module outside of the model, so that nothing else saves its tensors."""
    is_library_data: bool = False
    library_depth: int = 0

    def ignores(self, member: Any) -> bool:
        """The dictionaries of a library's dataset or tokenizer are caches, or belong to an iteration."""
        return self.is_library_data and isinstance(member, dict)


class ObjectGraph:
    """The objects that can be reached from ``roots``.

    Args:
        saved: the modules and optimizers whose state dicts the caller saves. Their attributes are watched.
        excluded: objects that belong to the process, or that the caller saves completely.
        data: the names of roots that are datasets or collate functions.
        follows_libraries: whether the objects of all installed libraries are watched too.

    Attributes:
        nodes: the watched objects by path.
        unexamined: the paths of the script's attributes whose changes cannot be seen. A resume warns of them.
        weights: the paths of the parameters of the saved modules.
        classes: the classes of the watched objects by name, including those that a function defines.
    """

    def __init__(
        self,
        roots: Mapping[str, Any],
        *,
        saved: Iterable[Any] = (),
        excluded: Iterable[Any] = (),
        data: Collection[str] = (),
        follows_libraries: bool = False,
    ) -> None:
        self.nodes: dict[str, Node] = {}
        self.unexamined: list[str] = []
        self.weights: list[str] = []
        self.classes: dict[str, type] = {}
        self._follows_libraries = follows_libraries
        self._paths: dict[int, str] = {}
        self._getters: dict[str, Callable[[], Any]] = {}
        self._saved = set(map(id, saved))
        self._pending = deque[Node]()
        self._postponed = deque[Node]()
        """The items of each ``frozendict``."""
        counts = Counter[str]()
        # The search skips objects that have a name, so naming these first keeps them from being watched.
        for instance in excluded:
            if type(instance) not in SCALARS and not any(instance is root for root in roots.values()):
                name = type(instance).__name__
                counts[name] += 1
                self._name(f"<{name} {counts[name]}>", instance)
        for path, root in roots.items():
            for own_path, instance in self._objects_in(path, root, ITEMS_MAX):
                self._watch(own_path, instance, is_data=path in data, library_depth=0)
                self._postpone_items(instance, is_data=path in data)
        while self._pending or self._postponed:
            node = (self._pending or self._postponed).popleft()
            try:
                self._visit(node)
            except Exception as error:  # noqa: BLE001  # an unusual object must not end a healthy job
                record_skipped_value(error)
                self.unexamined.append(f"{node.path} ({type(error).__name__})")

    def path_of(self, value: Any) -> str | None:
        path = self._paths.get(id(value))
        return path if path is not None and self._getters[path]() is value else None

    def path_at_address(self, key: Any) -> str | None:
        """Return the path of the object whose ``id`` is ``key``, if there is one."""
        path = self._paths.get(key) if type(key) is int else None
        return path if path is not None and id(self._getters[path]()) == key else None

    def object_at(self, path: str) -> Any:
        return self._getters[path]() if path in self._getters else None

    def is_saved_by_caller(self, value: Any) -> bool:
        return id(value) in self._saved

    def is_excluded(self, value: Any) -> bool:
        return (path := self.path_of(value)) is not None and path not in self.nodes

    def _name(self, path: str, value: Any) -> str:
        while path in self._getters:  # keys can contain dots
            path += "'"
        self._paths[id(value)] = path
        self._getters[path] = getter_of(value)
        return path

    def _watch(self, path: str, value: Any, *, is_data: bool, library_depth: int) -> None:
        path = self._name(path, value)
        is_module = isinstance(value, nn.Module)
        # A sampler's large members are its order of the samples, which must not be dropped as a cache.
        is_data = (is_data or objects.is_dataset(value)) and not isinstance(value, Sampler)
        with_tensors = is_module and not is_data and id(value) not in self._saved
        is_library_data = is_data and objects.library_of(type(value)) not in _OWN_OR_STANDARD
        node = Node(path, self._getters[path], is_data, with_tensors, is_library_data, library_depth)
        self.nodes[path] = node
        self.classes[objects.class_name(type(value))] = type(value)
        self._pending.append(node)
        if not is_module:
            return
        # Unlike other tensors, parameters get a path, so that an attribute can be saved as a reference to
        # one.
        for name, parameter in value.named_parameters(recurse=False):
            if self.path_of(parameter) is None:
                own_path = self._name(join(path, name), parameter)
                if id(value) in self._saved:
                    self.weights.append(own_path)

    def _postpone_items(self, value: Any, *, is_data: bool) -> None:
        """Watch the items of ``value`` that can change, if it is a ``frozendict``."""
        if not isinstance(value, FROZEN_DICT):
            return
        path = f"{self.path_of(value)}{FROZEN_ITEMS}"
        limit = DATA_ITEMS_MAX if is_data else ITEMS_MAX
        members = dict(islice(_changeable_items(value), limit + 1))
        if len(members) > limit or len(self.nodes) >= OBJECTS_MAX:
            if not is_data:
                self.unexamined.append(f"{path} (too large)")
        elif members:
            items = objects.FrozenItems(**members)
            self._getters[path] = lambda: items
            self.nodes[path] = Node(path, self._getters[path], is_data, with_tensors=False)
            self._postponed.append(self.nodes[path])

    def _visit(self, node: Node) -> None:
        owner = node.get()
        # A dataset's transforms often come from another library, and may keep their own RNG.
        follows_libraries = self._follows_libraries or node.is_data
        for key, member in objects.members_of(owner).items():
            limit = DATA_ITEMS_MAX if node.is_data else ITEMS_MAX
            for path, child in self._objects_in(join(node.path, key), member, limit):
                is_own = isinstance(child, nn.Module) or objects.library_of(type(child)) is None
                depth = 0 if is_own else node.library_depth + 1
                is_part = objects.is_part_of(child, owner, follows_libraries=follows_libraries)
                if is_part and depth <= LIBRARY_DEPTH_MAX and len(self.nodes) < OBJECTS_MAX:
                    self._watch(path, child, is_data=node.is_data, library_depth=depth)
                else:
                    self._name(path, child)
                    # A script can also attach an iterator to a model that a library has defined.
                    is_attached = hasattr(type(child), "__next__") and isinstance(owner, nn.Module)
                    if (is_attached or is_defined_by_script(owner, key)) and _may_hide_state(child):
                        self.unexamined.append(f"{path} ({type(child).__name__})")
                self._postpone_items(child, is_data=node.is_data)

    def _objects_in(self, path: str, value: Any, limit: int, nesting: int = 0) -> Iterator[tuple[str, Any]]:
        """Yield ``value`` or its items, if they are objects that have no name yet."""
        if type(value) in SCALARS or self.path_of(value) is not None or objects.is_dead_proxy(value):
            return
        if _is_object(value):
            yield path, value
        elif isinstance(value, (dict, list, tuple, deque)) and len(value) <= limit and nesting < NESTING_MAX:
            items = list(value.items() if isinstance(value, dict) else enumerate(value))
            for index, (key, item) in enumerate(items):
                if not _holds_no_object(item):
                    name = key if _is_stable(key) else index
                    yield from self._objects_in(f"{path}.{name}", item, limit, nesting + 1)


def _is_object(value: Any) -> bool:
    return not objects.is_value(value) or isinstance(value, FROZEN_DICT)


def _is_stable(key: Any) -> bool:
    """Return False for a key that may be or print an address, which differs in the next process."""
    return type(key) is str or (type(key) is int and key < ADDRESSES_FROM)


def _changeable_items(container: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the items of a ``frozendict`` that can change in place, including those inside of its tuples."""
    items = enumerate(container) if isinstance(container, tuple) else container.items()
    for index, (key, item) in enumerate(items):
        # The brackets keep a key from being taken for an attribute that is not saved, such as ``forward``.
        name = f"{prefix}[{key!r}]" if _is_stable(key) else f"{prefix}[#{index}]"
        if isinstance(item, tuple):
            yield from _changeable_items(item, name)
        elif _is_object(item) or isinstance(item, _MUTABLE) or rng.is_generator(item):
            yield name, item


def _holds_no_object(value: Any) -> bool:
    """Return True for a scalar, a tensor or a container of them, such as each of a list's many samples."""
    kind = type(value)
    if kind in (dict, list, tuple) and len(value) <= DATA_ITEMS_MAX:
        return _LEAVES.issuperset(map(type, value.values() if kind is dict else value))
    return kind in _LEAVES


def join(path: str, key: str) -> str:
    """Return a member's path, without the prefix that marks a module's tensors among its members."""
    return f"{path}.{key.removeprefix(objects.TENSOR)}" if path else key


def getter_of(value: Any) -> Callable[[], Any]:
    """Return a weak reference to ``value``, or a function that holds it if that is impossible."""
    try:
        return weakref.ref(value)
    except TypeError:
        return lambda: value


def is_defined_by_script(owner: Any, key: str) -> bool:
    """Return whether an attribute is the script's own, not a library's.

    The private attributes of a framework's subclass are mostly those of the framework.
    """
    if isinstance(owner, objects.NAMESPACES):
        return True
    if isinstance(owner, nn.Module) and objects.library_of(type(owner)) == "torch":
        return not key.startswith("_")  # a script may attach anything to a ``Sequential``
    libraries = set(map(objects.library_of, type(owner).__mro__)) - {
        None,
        "builtins",
        "torch",
        "typing",
        "abc",
    }
    kind: type = type(owner)
    is_inherited = libraries and (key.startswith("_") or key in _names_used_by_frameworks(kind))
    return objects.library_of(kind) is None and not is_inherited


@cache
def _names_used_by_frameworks(kind: type) -> frozenset[str]:
    """Return the names in the constructors of the installed base classes, which include their attributes."""
    names: set[str] = set()
    for base in kind.__mro__:
        if objects.library_of(base) is not None and "__init__" in vars(base):
            code = getattr(inspect.unwrap(vars(base)["__init__"]), "__code__", None)
            names.update(code.co_names if code else ())
    return frozenset(names)


def _may_hide_state(value: Any) -> bool:
    """Return whether an object that is not watched could change without being replaced.

    A function or a value that can be hashed, such as a date, can only be replaced, which is visible.
    """
    kind: Any = type(value)
    if objects.library_of(kind) in _REPORTING_LIBRARIES or kind.__module__.startswith(
        "torch.utils.tensorboard"
    ):
        return False
    if kind is partial:
        bound = [*value.args, *value.keywords.values()]
        return any(
            type(item) not in SCALARS and not isinstance(item, nn.Module) and _may_hide_state(item)
            for item in bound
        )
    if isinstance(value, io.IOBase):
        return not value.closed and value.readable()
    if any(base.__name__ in _PREPROCESSORS for base in kind.__mro__):
        return False
    is_immutable = kind.__hash__ not in (None, object.__hash__) and kind.__eq__ is not object.__eq__
    is_code = hasattr(value, "__name__") if kind.__module__ in ("builtins", "abc") else False
    is_running = hasattr(kind, "__next__")
    return is_running or not (is_immutable or is_code or isinstance(value, _STATELESS))
