"""``JobState``: everything that one rank saves, under ``Checkpointer`` and ``--auto-prepare`` alike.

With ``Checkpointer(..., state={"scheduler": scheduler})``, a snapshot has this layout::

    "model", "optimizer", "rng"             read by ``Snapshotter``, the first two through ``JobState.model``
    "state": {"scheduler": ...}             the *declared* objects, which the script passes by name
    "parts": {"version": 2, "ddp": ...,     one record for each ``Part``
              "attributes": ..., ...}       what *discovery* finds: other attributes that training changed

A ``Session`` calls ``save`` for the last two entries. In a resume, it calls ``read`` and ``load``. The loop
then *replays* its loaders up to the saved batch, which may change the script's objects again, and
``finish_loading`` corrects that.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import msgspec
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from procguard.adapters.torch.model import rnn_dropout
from procguard.adapters.torch.model.optimizer_state import OptimizerList
from procguard.adapters.torch.model.parallelism import ddp_modules
from procguard.adapters.torch.state import migration, rng
from procguard.adapters.torch.state.attribute_loading import move_submodules
from procguard.adapters.torch.state.attributes import Attributes, AttributesRecord
from procguard.adapters.torch.state.ddp import DdpState
from procguard.adapters.torch.state.declared import declared_by, overwritable_entries
from procguard.adapters.torch.state.description import ModelDescription
from procguard.adapters.torch.state.engines import DeepSpeedState, Fsdp1State, engine_state, unwrapped
from procguard.adapters.torch.state.graph import ObjectGraph, join
from procguard.adapters.torch.state.model import ModelState
from procguard.adapters.torch.state.objects import Declaration, library_of
from procguard.adapters.torch.state.optimizers import LooseParameters, OtherOptimizers, divide
from procguard.adapters.torch.state.script.variables import Variables, is_plain
from procguard.adapters.torch.state.script.wrappers import inner_optimizer, rename_fabric_parameters
from procguard.adapters.torch.state.trainable import Trainable
from procguard.adapters.torch.state.values import tag_of
from procguard.errors import CheckpointError, UsageError
from procguard.snapshots.format import KeyPath
from procguard.snapshots.state_keys import ENGINE_KEY, LOOP_PART, has_framework_loop
from procguard.system.decoding import resolved
from procguard.system.logs import once_per_console

VERSION = 2
"""The version of the records under ``parts``. ``migration`` reads version 1, which had no number."""
NAMES_MAX = 20

Read = Callable[[KeyPath, Any], Any]
"""Reads the saved value at a path, given a live value that shows how its tensors are sharded."""

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class Part(Protocol):
    """One kind of state. Its record is a ``TypedDict`` of scalars, containers, arrays and tensors.

    A part whose ``save`` has side effects, or omits sharded tensors, also defines ``layout()``. That returns
    a record whose tensors are sharded like those to be read. A part whose record may not lead to an exact
    resume has the reason in ``caveat``. A part that sets ``copies_tensors`` gets them in host memory.
    """

    @property
    def record_type(self) -> Any: ...

    def save(self) -> Any:
        """Return the record. It may share the memory of tensors, which the snapshot copies."""

    def load(self, record: Any) -> list[str]:
        """Restore the record, and return the names of whatever could not be restored."""


@dataclass(frozen=True)
class ScriptObjects:
    """Where discovery looks for the script's state."""

    roots: Callable[[], Mapping[str, Any]]
    """Returns the objects from which the search starts, by name."""
    excluded: Sequence[Any] = ()
    """Objects that are not searched, because they belong to the process or are saved in another way."""
    data: Collection[str] = ()
    """The names of the roots that are datasets or collate functions, whose large members are not state."""
    always: Sequence[tuple[Any, str]] = ()
    """Pairs of an object and the name of an attribute that is saved even if it has not changed."""
    rebuilds_caches: bool = False
    """Whether the script may count on a restart to rebuild its caches. A resume then lists what it sets,
    and leaves an object's scalars alone if another of its attributes cannot be restored."""
    is_restored: bool = True
    """If False, a resume leaves the attributes and the ``requires_grad`` flags to the script."""
    after_load: Callable[[], None] = lambda: None
    """Called whenever the attributes have been restored, so that the front end can correct some."""


class JobState:
    """One rank's state: the model, its optimizers, the RNG state, and a ``Part`` for everything else.

    Args:
        objects: where discovery searches.
        declared: objects with ``state_dict`` and ``load_state_dict``, which are stored under their names.
        parts: the front end's own state, such as its loop's position. They are loaded last.

    Attributes:
        model: the weights and optimizer state whose layout ProcGuard knows. ``Snapshotter`` reads these and
            the RNG state itself, because replicas share that code.
        objects: the ``declared`` objects by name.
        engine: the state of DeepSpeed or FSDP1, if the model uses one of them.
        has_exact_rng: False if ``load`` could not restore the dropout state of cuDNN's RNNs.
    """

    def __init__(
        self,
        model: nn.Module | None,
        optimizers: list[Any],
        objects: ScriptObjects,
        *,
        declared: Mapping[str, Any] | None = None,
        parts: Mapping[str, Part] | None = None,
    ) -> None:
        self.optimizers = optimizers
        self.engine = engine_state(model, optimizers)
        self.objects = dict(declared or {})
        self._declarations = {name: self._declare(name, model) for name in self.objects}
        """The functions that save and load each entry of the snapshot's ``state``."""
        self._module = module = nn.Module() if model is None else model
        named = optimizers
        others = OtherOptimizers(module, {})
        if self.engine is not None:
            self._declarations[ENGINE_KEY] = declared_by(self.engine)
        elif model is not None:
            # ``named`` optimizers are saved by the model's parameter names. The ``others`` cannot be, because
            # they are sharded or custom, share a parameter, or train one outside the model. Each rank saves
            # those by index.
            named, others = divide(model, optimizers)
        self.model = _model_state(model, named, self.engine, has_shards=others.has_shards)
        # A resume reads these entries straight into the live tensors, to avoid a second copy in memory.
        self.model.loaded_in_place = {
            ("state", ENGINE_KEY),
            *overwritable_entries(self.objects),
            *others.overwritable_entries(("parts", "optimizers")),
        }
        models = [module, *(value for value in self.objects.values() if isinstance(value, nn.Module))]
        self.model.rnns = rnn_dropout.rnns_with_dropout(inner for root in models for inner in root.modules())
        self._ddp = DdpState(module, self.model.parameters_in)
        self._attributes = self._discover(objects)
        self._trainable = Trainable(module)
        self._parts: dict[str, Part] = {
            "optimizers": others,
            "loose_parameters": self._loose_parameters(named),
            "trainable": self._trainable,
            "attributes": self._attributes,
            **(parts or {}),
        }
        self.model.copied_on_load = {
            ("parts", name) for name, part in self._parts.items() if getattr(part, "copies_tensors", False)
        }
        self._discovery = objects
        if objects.is_restored:
            self.model.rearrange = partial(_move_submodules, self._attributes.graph)
        self._loaded: AttributesRecord | None = None
        """The record that ``load`` has applied, which ``finish_loading`` may have to apply again."""
        self.has_exact_rng = True
        self._lost: list[str] = []
        self._lost_attributes: list[str] = []

    def _declare(self, name: str, model: nn.Module | None) -> Declaration:
        """Return how to save and load an object. A *plain* one, such as a dict, has no ``state_dict``."""
        if not is_plain(value := self.objects[name]):
            return declared_by(value)
        inner = None if model is None else unwrapped(model)
        variables = Variables(name, value, [model, inner, *self.optimizers, *self.objects.values()])
        return Declaration(variables.save, variables.load)

    def _loose_parameters(self, named: list[Any]) -> LooseParameters:
        """Return the part for the trained parameters that no module holds.

        ``named`` has the optimizers that train only the model. An engine saves its own master weights.
        """
        given = [] if self.engine else [self._module, *self.optimizers, *self.objects.values()]
        return LooseParameters(
            [value for value in given if isinstance(value, nn.Module)],
            [value for value in given if isinstance(value, Optimizer) and value not in named],
        )

    def _discover(self, discovery: ScriptObjects) -> Attributes:
        """Watch the script's objects, and whatever the saved modules and optimizers omit from their state."""
        modules = {name: value for name, value in self.objects.items() if isinstance(value, nn.Module)}
        optimizers = self._watched_optimizers()
        roots = {f"state[{name!r}]": unwrapped(module) for name, module in modules.items()}
        roots |= optimizers
        saved = {module for root in (self._module, *modules.values()) for module in root.modules()}
        saved.difference_update(self.model.modules_with_unsaved_buffers())
        # Discovery skips only the state dict of a ``saved`` object, but all of an ``excluded`` one. A root is
        # never excluded, so the watched optimizers, which are in both lists, count as ``saved``.
        return Attributes(
            lambda: {**discovery.roots(), **roots, **self._ddp.hook_states()},
            saved=[*saved, *optimizers.values()],
            excluded=[*self.optimizers, *self.objects.values(), *discovery.excluded],
            data=discovery.data,
            always=discovery.always,
            rebuilds_caches=discovery.rebuilds_caches,
        )

    def _watched_optimizers(self) -> dict[str, Any]:
        """Return the optimizers whose attributes discovery watches, by name.

        A script can set attributes on any optimizer. Only an engine's own ones are left to the engine.
        """
        stock = [optimizer for optimizer in self.optimizers if library_of(type(optimizer)) == "torch"]
        custom = [] if self.engine else [optimizer for optimizer in self.optimizers if optimizer not in stock]
        # Checkpoints store the attributes under these names, so the order must not change.
        watched = {f"optimizer {index}": optimizer for index, optimizer in enumerate([*custom, *stock])}
        for name, value in self.objects.items():
            if isinstance(value, Optimizer):
                watched[f"state[{name!r}]"] = inner_optimizer(value)
        return watched

    def step_ended(self) -> None:
        """Call on all ranks between two steps."""
        self._ddp.step_ended()
        self.model.step_ended()

    def save(self) -> dict[str, Any]:
        """Return the entries of a snapshot besides those of ``model`` and the RNG state."""
        with rng.preserved():
            declared = {name: declaration.save() for name, declaration in self._declarations.items()}
            records = {name: part.save() for name, part in {"ddp": self._ddp, **self._parts}.items()}
        if self._attributes.failure:  # an older snapshot resumes exactly, and this one would not
            raise CheckpointError(self._attributes.failure)
        return {"state": declared, "parts": {"version": VERSION, **records}}

    def describe_model(self) -> ModelDescription:
        return ModelDescription(self._module)

    def caveat(self) -> str:
        """Return why a resume from the latest ``save`` may not be exact, or an empty string."""
        # One reason is enough, and any reason sorts after the empty string.
        return max(getattr(part, "caveat", "") for part in self._parts.values())

    def read(self, saved: dict[str, Any], read: Read) -> dict[str, Any]:
        """Read what ``save`` stored. ``saved`` is its structure, with placeholders for tensors.

        Raises:
            UsageError: the state does not fit this job.
        """
        if LOOP_PART in self._parts and not has_framework_loop(saved):
            raise UsageError("a Checkpointer or a Manager wrote it, not --auto-prepare")
        parts: dict[str, Part] = {"ddp": self._ddp, **self._parts}
        # ``read`` needs a live record of each part, to see how its tensors are sharded.
        layouts = {name: getattr(part, "layout", part.save) for name, part in parts.items()}
        names = set(saved["state"])
        if "parts" not in saved:
            records, migrated = migration.read_version_1(saved["state"], read, self._module, layouts)
            names -= migrated
        elif (version := saved["parts"]["version"]) > VERSION:
            raise UsageError(f"its state has version {version}, and needs a later release of ProcGuard")
        else:
            records = {
                name: read(("parts", name), layouts[name]()) for name in parts if name in saved["parts"]
            }
        self._check_declared(names)
        declared = {
            name: read(("state", name), declaration.save())
            for name, declaration in self._declarations.items()
            if name in names
        }
        checked = {
            name: _checked(name, record, parts[name].record_type)
            for name, record in records.items()
            if name in parts
        }
        return {"state": declared, "parts": checked}

    def rehearse(self, saved: dict[str, Any], read: Read) -> list[str]:
        """Decode and validate a snapshot as a resume would, without loading it. Returns what it lacks.

        A running job checks its own snapshot with this. It is unrelated to ``procguard-run --rehearse``.
        """
        read(("model",), self.model.parameters | self.model.buffers())
        read(("optimizer",), None)  # a restarted optimizer has no state yet
        for name, part in self._parts.items():
            _checked(name, read(("parts", name), None), part.record_type)
        # The discovered objects by path: their attributes, and their ``state_dict()`` if they have one. The
        # tag ``omitted`` replaces a value that could not be saved.
        members, state_dicts = (saved["parts"]["attributes"][key] for key in ("members", "declared"))
        lacking = [
            f"{path}.state_dict()" for path, encoded in state_dicts.items() if tag_of(encoded) == "omitted"
        ]
        for path in members.keys() - state_dicts.keys():
            lacking += [
                join(path, key) for key, encoded in members[path].items() if tag_of(encoded) == "omitted"
            ]
        return lacking

    def _check_declared(self, saved: set[str]) -> None:
        for name in sorted(saved ^ self._declarations.keys()):
            if name == ENGINE_KEY:
                raise UsageError(
                    f"only {'the checkpoint' if name in saved else 'this job'} uses DeepSpeed or FSDP1"
                )
            effect = "is not used" if name in saved else "is missing, and keeps its initial value"
            _log.warning("The state %r of the checkpoint %s", name, effect)

    def load(self, state: dict[str, Any], saved: dict[str, Any], step: int) -> None:
        """Load a snapshot. ``finish_loading`` completes this.

        ``state`` has its values, and ``saved`` is the same layout with placeholders that describe the
        tensors.
        """
        records = state["parts"] if self._discovery.is_restored else _without_discovered(state["parts"])
        # This comes first, because it runs a backward pass whose hooks may change other state.
        if "ddp" in records:
            self._ddp.load(records["ddp"])
        self.model.load_model(state)
        rename_fabric_parameters(state, self.model)
        self.model.load_optimizer(state, saved["model"])
        for name, value in state["state"].items():
            self._declarations[name].load(value)
        lost = {name: part.load(records[name]) for name, part in self._parts.items() if name in records}
        # Lost attributes are kept apart, because ``finish_loading`` may apply their record again.
        self._lost = [path for name, names in lost.items() if name != "attributes" for path in names]
        self._loaded = records.get("attributes")
        self._lost_attributes = lost.get("attributes", [])
        self._discovery.after_load()
        rng.restore_generators(state["rng"], step)
        dropout = (state["rng"] or {}).get(rng.RNN_DROPOUT_KEY, ())
        self.has_exact_rng = rnn_dropout.is_restored(self.model.rnns, dropout)

    def _name_restored(self, record: AttributesRecord) -> None:
        """List the discovered attributes that were set, because the script may not expect that."""
        names = [
            join(path, key)
            for path, members in record["members"].items()
            for key in members
            if _is_in_module_or_optimizer(path)
            and key != "training"
            and join(path, key) not in self._lost_attributes
        ]
        if self._trainable.has_changed:
            names.append("requires_grad")
        if names:
            _log.warning(
                "Resuming also restores these attributes: %s. If the script rebuilds them itself, pass "
                "restore_attributes=False to Checkpointer",
                _listed(names),
            )

    def finish_loading(self, *, has_replayed: bool) -> None:
        """Name what could not be restored. A replay of the data may have changed the script's objects."""
        record, self._loaded = self._loaded, None
        if record is None:
            return
        # Streams and samplers (the *iterated* objects) load their own state only now. Earlier, it would have
        # moved the position from which the loaders repeat the epoch.
        # Without a replay, that is needed only if their current ``state_dict()`` differs from the record.
        if has_replayed or self._attributes.has_other_iterated_state(record):
            with rng.preserved():
                self._lost_attributes = self._attributes.apply(record, iterated=True)
            self._discovery.after_load()
        if self._discovery.rebuilds_caches:
            self._name_restored(record)
        if lost := [*self._lost_attributes, *self._lost]:
            _log.warning(
                "These attributes had changed during training, and cannot be restored: %s. If training "
                "depends on them, its result differs from a run without a restart. Create such objects "
                "before training starts and change them in place, or keep them in an object that has "
                "state_dict() and load_state_dict()",
                _listed(lost),
            )
        if self._discovery.is_restored and (unexamined := self._attributes.unexamined(record)):
            _log.warning(
                "ProcGuard cannot see whether training changes these attributes, and has left them as the "
                "script created them: %s. If one of them holds training state, give its owner state_dict() "
                "and load_state_dict()",
                _listed(unexamined),
            )


def _move_submodules(graph: ObjectGraph, saved: dict[str, Any]) -> None:
    """This must precede the read of the weights, whose saved names are those after the move."""
    if record := saved.get("parts", {}).get("attributes"):
        move_submodules(graph, record["members"])


def _is_in_module_or_optimizer(path: str) -> bool:
    """Return whether a path starts at a module or optimizer of the script, unlike a DDP hook's state."""
    return path.startswith(("model", "optimizer ", "state["))


def _without_discovered(records: dict[str, Any]) -> dict[str, Any]:
    """Drop what ``restore_attributes=False`` leaves to the script: attributes and ``requires_grad``."""
    kept = {name: record for name, record in records.items() if name != "trainable"}
    if "attributes" in kept:
        kept["attributes"] = {
            field: {path: value for path, value in by_path.items() if not _is_in_module_or_optimizer(path)}
            for field, by_path in kept["attributes"].items()
        }
    return kept


def _checked(name: str, record: Any, kind: Any) -> Any:
    try:
        msgspec.convert(record, resolved(kind))
    except msgspec.ValidationError as error:
        raise UsageError(f"its record {name!r} does not fit this script ({error})") from None
    return record


def _listed(names: Sequence[str]) -> str:
    rest = len(names) - NAMES_MAX
    return ", ".join(names[:NAMES_MAX]) + (f" and {rest} more" if rest > 0 else "")


def _model_state(
    model: nn.Module | None,
    optimizers: list[Any],
    engine: DeepSpeedState | Fsdp1State | None,
    *,
    has_shards: bool,
) -> ModelState:
    """Return the part of the state whose layout ProcGuard knows. It may be empty."""
    rank = dist.get_rank() if dist.is_initialized() else 0
    if engine is None and model is not None:
        combined = optimizers[0] if len(optimizers) == 1 else OptimizerList(optimizers)
        return ModelState(model, combined, _ddp_group_ranks(model, rank), is_whole_state=not has_shards)
    if isinstance(engine, DeepSpeedState) and engine.replicated:
        # Below ZeRO 3, all ranks hold the same weights, and ``ModelState`` avoids saving them once per rank.
        (module, holders) = engine.replicated
        engine.saves_weights = False
        return ModelState(module, OptimizerList([]), holders, is_whole_state=False)
    return ModelState(nn.Module(), OptimizerList([]), (rank,), is_whole_state=False)


def _ddp_group_ranks(model: nn.Module, rank: int) -> tuple[int, ...]:
    """Return the ranks that hold a copy of this rank's unsharded parameters, including this rank.

    Replication is detected only if a single DDP wrapper manages all parameters.
    """
    for wrapper in ddp_modules(model):
        has_all = len(list(wrapper.parameters())) == len(list(model.parameters()))
        if has_all and not wrapper.parameters_to_ignore:
            return tuple(sorted(dist.get_process_group_ranks(wrapper.process_group)))
    return (rank,)
