"""The state of the script's objects: what they declare, and the attributes that training has changed.

Suppose that a model runs ``self.temperature *= 0.99`` in each step, and no state dict has that value.

1. When training begins, ``ObjectGraph`` names each reachable object by a *path*, here ``model``. Each of its
   *members* (attributes, slots and submodules) gets a *signature*, which can be compared later.
2. For each snapshot, ``JobState`` calls ``save``. That stores the members whose signature has ever differed,
   here ``{"model": {"temperature": 0.9}}``, and the ``state_dict()`` of each object that has one.
3. After a restart, ``load`` assigns them to the objects at the same paths. Unchanged members are left to the
   restarted script, so that its edits, file paths and handles stay in force.

Each ``DataLoader`` has an ``Attributes`` too, for its dataset and sampler. A resume repeats their epoch, so
it needs earlier values: ``capture`` copies them when the epoch begins, ``changed_part`` trims that copy for a
snapshot, and ``apply`` returns to it. A dataset's objects have ``is_data``. Their large members are samples
or caches and are not saved, but a replaced transform (augmentation) is.

Keys that begin with ``objects.TENSOR`` are a module's parameters and buffers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import filterfalse, repeat
from operator import attrgetter
from types import FunctionType
from typing import Any, NamedTuple, TypedDict

import torch

from procguard.adapters.torch import internals
from procguard.adapters.torch.state import attribute_loading, objects, rng, transforms
from procguard.adapters.torch.state.graph import (
    DATA_ITEMS_MAX,
    ITEMS_MAX,
    Node,
    ObjectGraph,
    is_defined_by_script,
    join,
)
from procguard.adapters.torch.state.object_values import (
    REMOVED,
    ObjectDecoder,
    ObjectEncoder,
    has_omission,
    omitted,
)
from procguard.adapters.torch.state.shortcuts.contents import are_same
from procguard.adapters.torch.state.shortcuts.scalars import BLOCK_OBJECTS, KnownScalars
from procguard.adapters.torch.state.shortcuts.settled import SettledModules
from procguard.adapters.torch.state.signatures import (
    TooLarge,
    is_dense,
    is_same_long_list,
    partial_signature,
    signature,
    tensor_signature,
)
from procguard.adapters.torch.state.values import SCALARS, TYPE_KEY, tag_of
from procguard.containment.error_log import record_skipped_value, skipping_unusual_values

ROOTS = attribute_loading.ROOTS
TRIMMED_MAX = 4
"""Each snapshot of an epoch trims the same few captures from its start."""
_MISSING = object()
_TOO_LARGE = "too large or unusual"


class AttributesRecord(TypedDict):
    """The saved state of the objects. Each key is the path of an object in the ``ObjectGraph``."""

    members: dict[str, dict[str, Any]]
    replaced: dict[str, list[str]]
    """The members to which training has assigned a new container or tensor."""
    declared: dict[str, Any]
    """The results of ``state_dict()``."""


def empty_record() -> AttributesRecord:
    return AttributesRecord(members={}, replaced={}, declared={})


class Place(NamedTuple):
    """The path of an object, and the key of one of its members."""

    path: str
    key: str


class _Trimmed(NamedTuple):
    """A result of ``changed_part``, and the number of members that had changed by then."""

    record: AttributesRecord
    changes: int
    part: AttributesRecord


Selector = Callable[[Node, Any, bool], bool]
"""Selects a member by its owner, its value, and whether it has changed."""


@dataclass
class _Watch:
    """What is known about the members of one object."""

    node: Node
    declares: bool = False
    """Whether the object declares its own state, as with ``state_dict()``."""
    initial: dict[str, Any] = field(default_factory=dict)
    """Each member's signature when training began."""
    scalars: dict[str, Any] = field(default_factory=dict)
    """The initial scalar values, which an identity test compares faster than a signature."""
    identities: dict[str, int] = field(default_factory=dict)
    """Each member's initial ``id``, which tells a change in place from an assignment."""
    changed: set[str] = field(default_factory=set)
    """A member that has changed once is saved from then on, and is no longer compared."""
    transforms: set[str] = field(default_factory=set)
    """The members of a dataset that were transforms when training began."""
    parts: set[str] = field(default_factory=set)
    """Those that were other watched objects, such as its settings. A lazily opened reader begins as None."""

    def only_mode(self) -> dict[str, bool] | None:
        """Return the members to save if only ``train()`` or ``eval()`` has changed them."""
        if (
            self.changed != {"training"}
            or self.declares
            or not isinstance(owner := self.node.get(), torch.nn.Module)
        ):
            return None
        mode = vars(owner).get("training")
        return {"training": mode} if type(mode) is bool else None

    def has_initial_samples(self, key: str, value: Any) -> bool:
        """Return True if a dataset's member is a long list of scalars, such as paths, and is unchanged."""
        return self.node.is_data and is_same_long_list(value, self.initial.get(key))

    def began_as_numbers(self, key: str) -> bool:
        """Return whether a dataset's member was a long list of numbers, such as weights, and so no cache."""
        signed: Any = self.initial.get(key)
        if type(signed) is not tuple or signed[0] is not list:
            return False
        return len(signed[1]) > DATA_ITEMS_MAX and type(signed[1][0]) in (int, float)

    def is_original(self, key: str, value: Any) -> bool:
        """Return False if training has assigned another object. A scalar has no identity to keep."""
        return (
            type(value) in SCALARS or key.startswith(objects.TENSOR) or id(value) == self.identities.get(key)
        )


class Attributes:
    """Saves the objects that ``roots`` returns by name, and all objects that they own.

    Args:
        saved: the modules and optimizers whose state dicts the caller saves. Their attributes are watched.
        excluded: objects that belong to the process, or that the caller saves completely.
        data: the names of the roots that are datasets or collate functions.
        always: pairs of an object and the name of an attribute that is saved even if it does not change.
        rebuilds_caches: see ``ObjectDecoder``.
        is_loader: whether the roots belong to a loader. Then the objects of all libraries count too.
        is_exact: whether ``save`` leaves out even small tensors and state dicts while they are unchanged.
            That costs more, but another replica then keeps its own values.

    Attributes:
        failure: describes a ``state_dict`` that has raised in the last ``save``, and had worked before.
    """

    record_type = AttributesRecord

    def __init__(
        self,
        roots: Callable[[], Mapping[str, Any]],
        *,
        saved: Iterable[Any] = (),
        excluded: Iterable[Any] = (),
        data: Collection[str] = (),
        always: Iterable[tuple[Any, str]] = (),
        rebuilds_caches: bool = False,
        is_loader: bool = False,
        is_exact: bool = False,
    ) -> None:
        self._is_exact = is_exact
        self._roots = roots
        self._rebuilds_caches = rebuilds_caches
        self._sample_containers = {id(root) for root in map(roots().get, data) if _holds_samples(root)}
        """A tensor or list that serves as a dataset is data wherever it appears, such as in a sampler."""
        self.failure = ""
        self._working = set[str | None]()
        """The paths of the objects whose ``state_dict()`` has succeeded at least once."""
        self.graph = ObjectGraph(
            roots(), saved=saved, excluded=excluded, data=data, follows_libraries=is_loader
        )
        self._unexamined = list(self.graph.unexamined)
        root = Node(ROOTS, lambda: self, is_data=False, with_tensors=False)
        self._watches = {node.path: _Watch(node) for node in (root, *self.graph.nodes.values())}
        self._settled = SettledModules(self.graph)
        self._homes: dict[int, Place] = {}
        """The first owner and key of each container and tensor when training began, by its ID."""
        self._shared = set[int]()
        """The IDs of those that had several owners or keys."""
        for watch, owner, members in self._members():
            self._record_initial_values(watch, owner, members)
        for owner, key in always:
            path = self.graph.path_of(owner)
            if path in self._watches and hasattr(owner, key.removeprefix(objects.TENSOR)):
                self._watches[path].changed.add(key)
        self._known_scalars = self._find_known_scalars() if is_loader else None
        self._trimmed = deque[_Trimmed](maxlen=TRIMMED_MAX)
        self._initial_state_dicts: dict[str, Any] = {}
        if is_exact:
            declaring = [watch for watch in self._watches.values() if watch.declares]
            record = self._record(lambda *_: False, declaring, copies=False, declared=True)
            self._initial_state_dicts = content_of(record["declared"])

    def _record_initial_values(self, watch: _Watch, owner: Any, members: dict[str, Any]) -> None:
        watch.declares = not self.graph.is_saved_by_caller(owner) and bool(objects.declaration_of(owner))
        for key, value in members.items():
            if owner is not None and _is_mutable(value) and not key.startswith(objects.TENSOR):
                place = Place(watch.node.path, key)
                if self._homes.setdefault(id(value), place) != place:
                    self._shared.add(id(value))
            watch.initial[key] = self._signature(watch.node, key, value)
            watch.identities[key] = id(value)
            if watch.node.is_data and transforms.holds_transform(value):
                watch.transforms.add(key)
            elif watch.node.is_data and self.graph.path_of(value) in self.graph.nodes:
                watch.parts.add(key)
            if type(value) in SCALARS:
                watch.scalars[key] = value
            elif _is_too_large(watch.initial[key]) and is_defined_by_script(owner, key):
                self._unexamined.append(f"{join(watch.node.path, key)} ({_TOO_LARGE})")

    def _find_known_scalars(self) -> KnownScalars | None:
        watches = [watch for watch in self._watches.values() if watch.node.is_data and not watch.declares]
        if len(watches) <= BLOCK_OBJECTS:
            return None
        changed = {watch.node.path: watch.changed for watch in watches}
        return KnownScalars([watch.node for watch in watches], changed)

    # --- saving -------------------------------------------------------------------------------------

    def save(self) -> AttributesRecord:
        """Return the declared state and the changed members. The record shares the memory of tensors."""
        self.find_changes()
        self.failure = ""
        watches = [watch for watch in self._watches.values() if watch.changed or watch.declares]
        # ``eval()`` changes every submodule, so those flags bypass the slower general encoder.
        modes = {watch.node.path: mode for watch in watches if (mode := watch.only_mode())}
        others = [watch for watch in watches if watch.node.path not in modes]
        record = self._record(
            lambda node, value, has_changed: has_changed, others, copies=False, declared=True
        )
        record["members"].update(modes)
        for path, initial in list(self._initial_state_dicts.items()):
            if content_of(record["declared"].get(path)) == initial:
                del record["declared"][path]
            else:
                del self._initial_state_dicts[path]
        return record

    def layout(self) -> AttributesRecord:
        """Return a record with all members, from which a reader learns how their tensors are sharded."""
        return self._record(
            lambda node, *_: not node.is_data, self._watches.values(), copies=False, declared=True
        )

    def find_changes(self) -> None:
        """Mark the members whose signature differs from the one at the start of training."""
        # For speed, skip the *settled* modules, in which a faster bulk check has found no change.
        paths = [ROOTS, *(node.path for node in self._settled.unsettled())]
        encoder = ObjectEncoder(self.graph)
        if self._known_scalars is not None:
            self._known_scalars.release_replaced()
        for watch, _, members in self._members(self._watches[path] for path in paths):
            changed = watch.changed
            scalars = watch.scalars
            changed.update(watch.initial.keys() - members.keys())
            for key, value in members.items():
                if value is scalars.get(key, _MISSING) or key in changed or watch.node.ignores(value):
                    continue
                if watch.has_initial_samples(key, value):
                    continue
                # After ``model.weight.data = teacher.weight.data``, the teacher's values are unchanged. It
                # still counts as changed, because a resume must make the two share their memory again.
                is_tied = key.startswith(objects.TENSOR) and is_dense(value) and encoder.weight_sharing(value)
                if is_tied or watch.initial.get(key, _MISSING) != self._signature(watch.node, key, value):
                    changed.add(key)

    def _members(
        self, watches: Iterable[_Watch] | None = None
    ) -> Iterator[tuple[_Watch, Any, dict[str, Any]]]:
        for watch in self._watches.values() if watches is None else watches:
            if watch.node.path == ROOTS:
                yield watch, None, dict(self._roots())
            elif (owner := watch.node.get()) is not None:
                yield watch, owner, objects.members_of(owner, with_tensors=watch.node.with_tensors)

    def _signature(self, node: Node, key: str, value: Any) -> Any:
        """Return a member's signature.

        For a value that cannot be examined in full, return a tuple that begins with ``_TOO_LARGE``. It shows
        a replacement, but only some changes in place.
        """
        try:
            if key.startswith(objects.TENSOR):
                return tensor_signature(value)
            is_data = node.is_data or id(value) in self._sample_containers
            return signature(value, self.graph, is_data=is_data, is_exact=self._is_exact)
        except TooLarge:
            is_short_list = (
                id(value) in self._sample_containers and type(value) is list and len(value) <= ITEMS_MAX
            )
            # The IDs reveal a list of samples that the script has reordered in place.
            rows = list(map(id, value)) if is_short_list else None
            return _TOO_LARGE, id(value), partial_signature(value, self.graph), rows
        except Exception as error:  # noqa: BLE001  # an unusual value must not end a healthy job
            record_skipped_value(error)
            return _TOO_LARGE, id(value)

    def _record(
        self, selector: Selector, watches: Iterable[_Watch], *, copies: bool, declared: bool
    ) -> AttributesRecord:
        """Encode the selected members and, with ``declared``, the results of ``state_dict()``."""
        record = empty_record()
        encoder = ObjectEncoder(self.graph, copies=copies)
        new_homes: dict[int, Place] = {}
        for watch, owner, members in self._members(watches):
            path = watch.node.path
            encoded: dict[str, Any] = dict.fromkeys(sorted(watch.changed - members.keys()), REMOVED)
            for key, value in members.items():
                if not selector(watch.node, value, key in watch.changed) or watch.node.ignores(value):
                    continue
                is_unchanged_dataset = id(value) in self._sample_containers and key not in watch.changed
                if is_unchanged_dataset and _is_too_large(watch.initial.get(key)):
                    continue
                alias = None
                if not watch.is_original(key, value):
                    record["replaced"].setdefault(path, []).append(key)
                    alias = self._alias_of(value, Place(path, key), new_homes) if path != ROOTS else None
                encoded[key] = alias or self._encode(encoder, watch, key, value)
            if encoded:
                record["members"][path] = encoded
            if declared and watch.declares and (state := self._declared_state(encoder, owner)) is not None:
                record["declared"][path] = state
        return record

    def _alias_of(self, value: Any, place: Place, new_homes: dict[int, Place]) -> dict[str, Any] | None:
        """Return a reference to the member that holds ``value`` too, or of which it is a view, if any.

        After ``self.best = self.current``, the value is saved only at its *home*, ``current``.
        """
        if not _is_mutable(value):
            return None
        base = internals.base_of(value) if type(value) is torch.Tensor and not value.requires_grad else None
        if (
            base is not None
            and base.is_contiguous()
            and base.dtype == value.dtype
            and not base.storage_offset()
        ):
            view = [list(value.shape), list(value.stride()), value.storage_offset()]
            if home := self._first_home(base) or new_homes.get(id(base)):
                return {TYPE_KEY: "alias", "owner": home.path, "key": home.key, "view": view}
        home = self._first_home(value) or new_homes.setdefault(id(value), place)
        return None if home == place else {TYPE_KEY: "alias", "owner": home.path, "key": home.key}

    def _first_home(self, value: Any) -> Place | None:
        home = self._homes.get(id(value))
        if home is None:
            return None
        current = attribute_loading.get_member(self.graph.object_at(home.path), home.key, None)
        return home if current is value else None

    def _encode(self, encoder: ObjectEncoder, watch: _Watch, key: str, value: Any) -> Any:
        """Encode a member. ``omitted`` returns a marker for a value that a resume cannot restore."""
        if type(value) in SCALARS:
            return value
        if watch.has_initial_samples(key, value):
            if type(value[0]) not in (int, float):  # the encoder packs numbers
                return watch.initial[key][1].copy()
        elif watch.node.is_data and self._is_left_to_dataset(watch, key, value):
            return omitted(value)
        encoder.is_in_dataset = watch.node.is_data
        try:
            return encoder.encode(value)
        except Exception as error:  # noqa: BLE001  # the script's methods must not end a healthy job
            record_skipped_value(error)
            return omitted(value)
        finally:
            encoder.is_in_dataset = False

    def _declared_state(self, encoder: ObjectEncoder, owner: Any) -> Any:
        declaration = None if owner is None else objects.declaration_of(owner)
        if declaration is None:
            return None
        try:
            with rng.preserved():
                state = declaration.save()
            encoded = None if type(state) is dict and not state else encoder.encode(state)
        except Exception as error:  # noqa: BLE001  # the script itself may never call it
            record_skipped_value(error)
            if (path := self.graph.path_of(owner)) in self._working:
                self.failure = f"{path}.state_dict() raised {error!r:.200}"
            return omitted(error)
        self._working.add(self.graph.path_of(owner))
        return encoded

    # --- loading ------------------------------------------------------------------------------------

    def load(self, record: AttributesRecord) -> list[str]:
        """Resume from a result of ``save``.

        Unlike ``apply``, this also resets the scalars that only the restarted script has changed since
        training began, as in a hook that it runs again.
        """
        for watch, owner, members in self._members():
            unsaved = watch.scalars.keys() - record["members"].get(watch.node.path, {}).keys()
            if owner is None:
                continue
            for key in unsaved & members.keys():
                if members[key] is not watch.scalars[key] and type(members[key]) is type(watch.scalars[key]):
                    objects.assign(owner, key, watch.scalars[key])
        return self.apply(record)

    def apply(self, record: AttributesRecord, *, iterated: bool = False, marks: bool = True) -> list[str]:
        """Assign the record's members, and load its state dicts. Returns the paths that cannot be restored.

        Args:
            iterated: whether the *iterated* objects (samplers and ``IterableDataset``) load their state dicts
                too. A resume advances them by repeating the epoch, so a position that is loaded before that
                would count twice.
            marks: whether the members count as changed from now on. Pass False to roll back to a ``capture``,
                whose unchanged members would otherwise enter every later snapshot.
        """
        # Copied before they are overwritten, in case an object turns out to be a timer.
        readings = {
            path: attribute_loading.clock_readings(self._owner_at(path), record["members"][path])
            for path, state_dict in record["declared"].items()
            if path in record["members"] and attribute_loading.has_only_scalars(state_dict)
        }
        decoder = ObjectDecoder(self.graph, rebuilds_caches=self._rebuilds_caches, shared=self._shared)
        attribute_loading.load_members(
            decoder, self.graph, self._owner_at, record["members"], record["replaced"]
        )
        self._adopt_rebuilt_containers(record)
        for path, state_dict in record["declared"].items():
            owner = self._owner_at(path)
            if objects.is_iterated(owner) and not (iterated and self._state_dict_differs(owner, state_dict)):
                continue
            attribute_loading.load_declared(decoder, path, owner, state_dict)
            # A timer that has got the old process's start time reports another state than it has loaded.
            if readings.get(path) and self._state_dict_differs(owner, state_dict):
                attribute_loading.put_back_clock_readings(owner, readings[path])
                attribute_loading.load_declared(decoder, path, owner, state_dict)
        if marks:
            self.mark_as_changed(record)
        return sorted(set(decoder.lost))

    def mark_as_changed(self, record: AttributesRecord) -> None:
        for path, members in record["members"].items():
            if path in self._watches:
                self._watches[path].changed.update(members)

    def _adopt_rebuilt_containers(self, record: AttributesRecord) -> None:
        """Count a tuple that loading has rebuilt around its live items as the script's original one.

        Otherwise, the next resume would replace those items, to which other attributes may refer.
        """
        paths = (record["members"].keys() & self._watches.keys()) - {ROOTS}
        for watch, _, members in self._members(self._watches[path] for path in paths):
            path = watch.node.path
            for key in record["members"][path].keys() - set(record["replaced"].get(path, ())):
                if isinstance(members.get(key), objects.IMMUTABLE_CONTAINERS):
                    watch.identities[key] = id(members[key])

    def has_other_declared_state(self, record: AttributesRecord) -> bool:
        return any(
            self._state_dict_differs(self._owner_at(path), saved)
            for path, saved in record["declared"].items()
        )

    def has_other_iterated_state(self, record: AttributesRecord) -> bool:
        """Return whether a stream or sampler declares another state than it has in ``record``."""
        owners = ((self._owner_at(path), saved) for path, saved in record["declared"].items())
        return any(
            objects.is_iterated(owner) and self._state_dict_differs(owner, saved) for owner, saved in owners
        )

    def unexamined(self, record: AttributesRecord) -> list[str]:
        """Return the attributes whose changes cannot be seen, unless their owner declares its state."""
        declaring = tuple(f"{path}." for path in record["declared"])
        return [path for path in self._unexamined if not path.startswith(declaring)]

    def _state_dict_differs(self, owner: Any, saved: Any) -> bool:
        return bool(content_of(self._declared_state(ObjectEncoder(self.graph), owner)) != content_of(saved))

    def _owner_at(self, path: str) -> Any:
        """Return the live object at a path, or None.

        A record of release 13b36b59 can also name containers, and objects that training has created.
        """
        if (found := self.graph.object_at(path)) is not None:
            return found
        return attribute_loading.follow(dict(self._roots()), path)

    # --- datasets and samplers ------------------------------------------------------------------------

    def capture(self, selector: Selector, *, declared: bool) -> AttributesRecord:
        """Return a copy of some members, changed or not. ``changed_part`` prepares it for a snapshot."""
        return self._record(selector, self._watches.values(), copies=True, declared=declared)

    def capture_cheap(self, selector: Selector, *, declared: bool) -> AttributesRecord:
        """Like ``capture``, but fast enough for every batch.

        Of a dataset's unchanged members, ``selector`` must choose the scalars and ``holds_generator``.
        """
        if self._known_scalars is None:
            return self.capture(selector, declared=declared)
        scalars, covered = self._known_scalars.read()
        watches = map(self._watches.__getitem__, filterfalse(covered.__contains__, self._watches))
        record = self._record(selector, watches, copies=True, declared=declared)
        record["members"] |= scalars
        return record

    def changed_part(self, record: AttributesRecord) -> AttributesRecord:
        """Drop the members of an earlier ``capture`` that a restarted script will have anyway."""
        # A member never leaves ``changed``, so an equal count means equal sets.
        changes = sum(map(len, map(attrgetter("changed"), self._watches.values())))
        for earlier in self._trimmed:
            if earlier.record is record and earlier.changes == changes:
                return earlier.part
        members = {}
        examined = 0
        unknown = _Watch(Node("", object, is_data=True, with_tensors=False))
        for path, saved in record["members"].items():
            watch = self._watches.get(path, unknown)
            if not watch.changed and are_same(
                saved.values(), map(watch.scalars.get, saved, repeat(_MISSING))
            ):
                continue
            examined += 1
            if kept := {
                key: value for key, value in saved.items() if _may_differ_after_restart(watch, key, value)
            }:
                members[path] = kept
        part = AttributesRecord(members=members, replaced=record["replaced"], declared=record["declared"])
        if examined > BLOCK_OBJECTS:
            self._trimmed.append(_Trimmed(record, changes, part))
        return part

    def _is_left_to_dataset(self, watch: _Watch, key: str, value: Any) -> bool:
        """Return whether a dataset's member looks like a cache, or a file that it opens on first use."""
        if rng.is_generator(value):
            return False
        is_new_object = not objects.is_value(value) and self.graph.path_of(value) is None
        if is_new_object and not (type(value) is FunctionType or transforms.can_save(value, self.graph)):
            return not (key in watch.parts and self._is_small_and_complete(value))
        if watch.began_as_numbers(key) and type(value) is list and len(value) <= ITEMS_MAX:
            return not all(map(_is_number, value))
        return _is_too_large(self._signature(watch.node, key, value))

    def _is_small_and_complete(self, value: Any) -> bool:
        """Return whether an object holds neither samples nor anything that cannot be saved."""
        with skipping_unusual_values(), suppress(TooLarge):
            signature(objects.members_of(value), self.graph, is_data=True)
            return not has_omission(ObjectEncoder(self.graph).encode(value))
        return False

    def unsaved_data(self, record: AttributesRecord) -> list[str]:
        """Return the paths of the changed transforms and lists of samples that ``record`` lacks.

        A dataset's other omitted members are caches and open files, which it fills or opens again.
        """
        paths = []
        for path, members in record["members"].items():
            watch = self._watches[path]
            if not watch.node.is_data or watch.declares:
                continue
            for key, saved in members.items():
                value = attribute_loading.get_member(watch.node.get(), key, None)
                is_transform = key in watch.transforms or type(value) is FunctionType
                was_large = _is_too_large(watch.initial.get(key))
                are_samples = was_large and type(value) is list and watch.is_original(key, value)
                are_numbers = (
                    watch.began_as_numbers(key) and type(value) is list and all(map(_is_number, value))
                )
                if (is_transform or are_samples or are_numbers) and has_omission(saved):
                    paths.append(join(path, key))
        return paths


def _may_differ_after_restart(watch: _Watch, key: str, saved: Any) -> bool:
    """Return whether a captured member may differ from its value in a restarted script.

    A number counts even if this process has seen no change, because a loader's worker may have made it.
    """
    if type(saved) in (int, float) and saved != watch.scalars.get(key):
        return True
    return key in watch.changed or tag_of(saved) == "rng"


def _holds_samples(value: Any) -> bool:
    return isinstance(value, torch.Tensor) or type(value) in (list, tuple)


def _is_number(value: Any) -> bool:
    return type(value) in SCALARS or getattr(value, "ndim", None) == 0


def _is_mutable(value: Any) -> bool:
    return (
        type(value) not in SCALARS
        and objects.is_value(value)
        and not isinstance(value, objects.IMMUTABLE_CONTAINERS)
    )


def _is_too_large(found: Any) -> bool:
    return type(found) is tuple and found[0] is _TOO_LARGE


def content_of(encoded: Any) -> Any:
    """Return something that compares equal for encoded values with equal contents."""
    if isinstance(encoded, dict):
        return {key: content_of(item) for key, item in encoded.items()}
    if isinstance(encoded, (list, tuple)):
        return [content_of(item) for item in encoded]
    if isinstance(encoded, torch.Tensor):
        return tensor_signature(encoded)
    return encoded.tobytes() if hasattr(encoded, "tobytes") else repr(encoded)
