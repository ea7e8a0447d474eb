"""The loaders and wrappers that a training loop reads, and the iterators that they keep between epochs.

Suppose that the loop iterates over this *wrapper*::

    class ShortEpochs:
        def __iter__(self):
            self.epoch += 1
            if self.it is None:
                self.it = iter(self.loader)
            return islice(self.it, 100)

The data pipeline then has two *layers*: the wrapper, whose ``epoch`` is saved, and its ``DataLoader``, whose
*tracker* records each *pass* (iteration). ``self.it`` is a *slot*: it keeps a tracked pass across epochs, and
a resume calls ``fill`` to put an iterator there again. If it held a generator, the position would be
*hidden*, and a resume would have to repeat the earlier epochs too. ``OriginChoice`` decides that.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from procguard.adapters.torch.internals import loaders
from procguard.adapters.torch.state import objects
from procguard.adapters.torch.state.attributes import Attributes, AttributesRecord
from procguard.adapters.torch.state.data.records import Slot
from procguard.adapters.torch.state.data.tracker import LoaderTracker, tracker_of
from procguard.adapters.torch.state.graph import getter_of
from procguard.adapters.torch.state.object_values import REMOVED

LAYERS_MAX = 64
FRAMEWORKS = ("torch", "torchdata", "accelerate", "lightning", "lightning_fabric", "pytorch_lightning")
"""Their loaders begin a new pass in each epoch, and deliver each of its batches."""


class KeptIterators(NamedTuple):
    """The iterators that the layers hold, and which may therefore outlive an epoch."""

    slots: list[Slot]
    """The attributes that hold the iterator of a tracked pass."""
    hidden: list[Any]
    """The iterators whose position cannot be read, such as generators."""


class Layers:
    """The layers that can be reached from ``sources``, the objects that the loop iterates over.

    Create this before the first ``iter``. A restarted script finds the same layers in the same order.

    Attributes:
        is_custom: whether the batches pass through code that may do anything with them.
        wrappers: watches values such as the count of passes from which Accelerate and Fabric shuffle.
    """

    def __init__(self, sources: Sequence[Any]) -> None:
        layers = _layers_of([source for source in sources if not objects.is_value(source)])
        # These are weak references. Persistent workers take seconds to stop if a reference cycle holds their
        # loader.
        self._sources = [getter_of(source) for source in sources]
        self._layers = [getter_of(layer) for layer in layers]
        self.is_custom = any(objects.library_of(type(layer)) not in FRAMEWORKS for layer in layers)
        self.wrappers = _own_attributes([layer for layer in layers if type(layer) is not DataLoader])
        self.trackers: dict[int, LoaderTracker] = {
            index: tracker_of(layer) for index, layer in enumerate(layers) if _reads_dataset(layer)
        }

    def belong_to(self, sources: Sequence[Any]) -> bool:
        return [id(get()) for get in self._sources] == [id(source) for source in sources]

    @property
    def has_data_loader(self) -> bool:
        return any(isinstance(get(), DataLoader) for get in self._layers)

    def steering_objects(self) -> dict[str, Any]:
        """Return weak references to the wrappers and samplers, whose epoch the script may set, by name."""
        found = {path: node.get for path, node in self.wrappers.graph.nodes.items()}
        for index, tracker in self.trackers.items():
            found |= {f"{index} {path}": get for path, get in tracker.samplers.items()}
        return found

    def kept_iterators(self) -> KeptIterators:
        """Return where the iterators of tracked passes are kept, and all other kept iterators."""
        slots: list[Slot] = []
        hidden: list[Any] = []
        if not self.is_custom:
            return KeptIterators(slots, hidden)
        tracked = {id(tracker.iterator()): index for index, tracker in self.trackers.items()}
        for index, get in enumerate(self._layers):
            for key, member in objects.members_of(get()).items():
                # A ``DataLoader`` keeps this iterator for its persistent workers, and resets it in each pass.
                if key == loaders.WORKERS_KEY and isinstance(get(), DataLoader):
                    continue
                if member is not None and id(member) in tracked:
                    slots.append(Slot(owner=index, key=key, loader=tracked[id(member)]))
                else:
                    hidden += filter(_hides_position, [member, *_items_of(member)])
        hidden += filter(_hides_position, (get() for get in self._sources))
        return KeptIterators(slots, hidden)

    def save_wrappers(self, start: AttributesRecord) -> tuple[AttributesRecord, AttributesRecord]:
        """Return the wrappers' changed attributes twice: with their values in ``start``, and as they are now.

        ``start`` is a copy of all attributes from where a resume begins, usually the start of the epoch.
        Neither result has the wrappers' ``state_dict()``.
        """
        self.wrappers.find_changes()
        before = self.wrappers.changed_part(start)
        now = self.wrappers.capture(lambda node, value, has_changed: has_changed, declared=False)
        # An attribute that was created since ``start`` must be absent when a resume repeats the epoch.
        for path, members in now["members"].items():
            for key in sorted(members.keys() - start["members"].get(path, {}).keys()):
                before["members"].setdefault(path, {})[key] = REMOVED
        return before, now

    def fill(self, slot: Slot) -> None:
        """Begin a pass, and put its iterator where the saved job kept it."""
        if slot["loader"] in self.trackers and slot["owner"] < len(self._layers):
            iterator = DataLoader.__iter__(self._layers[slot["loader"]]())
            objects.assign(self._layers[slot["owner"]](), slot["key"], iterator)


def loaders_in(sources: Sequence[Any]) -> list[DataLoader[Any]]:
    layers = _layers_of([source for source in sources if not objects.is_value(source)])
    return [layer for layer in layers if issubclass(type(layer), DataLoader)]


def _reads_dataset(layer: Any) -> bool:
    """Return whether a layer needs a tracker.

    The subclasses of Accelerate and torchdata have no passes of their own to track.
    """
    kind = type(layer)
    return kind is DataLoader or (issubclass(kind, DataLoader) and objects.library_of(kind) not in FRAMEWORKS)


def _hides_position(value: Any) -> bool:
    """Return whether ``value`` is an iterator whose position cannot be saved.

    An iterator with ordinary attributes is a wrapper, whose attributes are saved.
    """
    return loaders.is_iterator(value) or (isinstance(value, Iterator) and not objects.members_of(value))


def _items_of(value: Any) -> list[Any]:
    if type(value) not in (list, tuple, dict) or len(value) > LAYERS_MAX:
        return []
    return list(value.values() if type(value) is dict else value)


def _layers_of(sources: list[Any]) -> list[Any]:
    layers = list(sources)
    # Checkpoints name a wrapper by its index, and older ones lack the layers inside lists and dictionaries.
    # So a second search appends those.
    for opens_containers in (False, True):
        for layer in layers:  # breadth-first: the list grows
            for inner in _inner_layers(layer, opens_containers):
                if len(layers) < LAYERS_MAX and not any(inner is known for known in layers):
                    layers.append(inner)
    return layers


def _inner_layers(layer: Any, opens_containers: bool) -> Iterator[Any]:
    if issubclass(type(layer), DataLoader):  # Accelerate's wrapper would pass ``isinstance``
        return
    for key, member in objects.members_of(layer).items():
        # Fabric's wrapper has copies of its loader's attributes, which the tracker saves.
        if key in ("dataset", "sampler", "batch_sampler"):
            continue
        for inner in [member, *_items_of(member)] if opens_containers else [member]:
            if objects.is_iterated(inner) and not (objects.is_value(inner) or loaders.is_iterator(inner)):
                yield inner


def _own_attributes(wrappers: list[Any]) -> Attributes:
    """Watch the wrappers' own values, without the objects that they refer to."""
    roots = {f"wrapper {index}": getter_of(wrapper) for index, wrapper in enumerate(wrappers)}
    members = [member for wrapper in wrappers for member in objects.members_of(wrapper).values()]
    items = [item for member in members for item in _items_of(member) if objects.is_iterated(item)]
    others = [member for member in [*members, *items] if not objects.is_value(member)]
    # ``data`` treats the wrappers like datasets, so large members, such as cached batches, are not saved.
    return Attributes(lambda: {name: get() for name, get in roots.items()}, excluded=others, data=roots)
