"""Gets and sets model and optimizer state dicts, keyed by canonical fully qualified name (FQN).

As in ``torch.distributed.checkpoint.state_dict``, FQNs omit the prefixes added by DDP, ``torch.compile`` and
activation checkpointing.

``read`` returns the live state, with names in place of the optimizer's parameter indices::

    {"model": {"fc.weight": ...},
     "optimizer": {"state": {"fc.weight": {"exp_avg": ...}}, "param_groups": [{"params": ["fc.weight"]}]}}

A *path* is the tuple of keys that leads to a tensor, such as ``("model", "fc.weight")``. ``JobState`` adds
the entries ``state`` and ``parts`` for everything else.

A resume calls ``materialize``, ``read``, ``describe_mismatch``, ``load_model`` and ``load_optimizer``, in
this order. The queries about paths need an earlier ``read``, and ``is_read_to_host`` also ``materialize``.
"""

from __future__ import annotations

import copy
import zlib
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from procguard.adapters.torch import internals
from procguard.adapters.torch.model import held_tensors, rnn_dropout
from procguard.adapters.torch.model.dtypes import CONVERTED_KEY, DtypeChanges
from procguard.adapters.torch.model.optimizer_memory import is_paged
from procguard.adapters.torch.model.optimizer_state import is_stock, load_optimizer_state, optimizers_in
from procguard.adapters.torch.model.parallelism import ddp_modules
from procguard.adapters.torch.model.parameter_groups import parameters_of, restore_groups
from procguard.adapters.torch.model.ties import RETIED_KEY, Ties, retie
from procguard.adapters.torch.state import subclasses
from procguard.adapters.torch.state.buffers import RESHAPED_KEY, BufferShapes
from procguard.adapters.torch.state.pruning import prune_like
from procguard.adapters.torch.state.shortcuts.module_tree import ModuleTree
from procguard.adapters.torch.state.weight_loading import load_weights, loadable_int8_layers
from procguard.arrays.dtensors import is_dtensor
from procguard.errors import UsageError
from procguard.snapshots.format import KeyPath, TensorNode

ADDED_PARAMS_KEY = "optimizer_added"
"""The checkpoint entry for parameters added by ``add_param_group``: a list of ``(fqn, requires_grad)``."""
GROUP_COUNTS_KEY = "optimizer_groups"
"""The checkpoint entry for the number of parameter groups in each optimizer."""
PLACED_KEY = "is_placed"
"""An entry that ``resuming.loading`` adds: whether the checkpoint has recorded the devices of its tensors."""


class ParameterNames:
    """Removes the prefixes of wrappers from the keys of a model's state dict."""

    def __init__(self, model: nn.Module) -> None:
        wrapped = {id(module) for module in ddp_modules(model)}
        prefixes = [f"{name}.".lstrip(".") for name, module in model.named_modules() if id(module) in wrapped]
        # Inner wrappers come first, because their prefixes still contain the outer ``module.``.
        self._ddp_prefixes = prefixes[::-1]
        self._names: dict[str, str] = {}

    def of(self, key: str) -> str:
        if key not in self._names:
            name = key
            for prefix in self._ddp_prefixes:
                if name.startswith(f"{prefix}module."):
                    name = prefix + name.removeprefix(f"{prefix}module.")
            parts = (component for component in name.split(".") if component not in internals.WRAPPER_ATTRS)
            self._names[key] = ".".join(parts)
        return self._names[key]


class ModelState:
    """The ``model`` and ``optimizer`` entries of a checkpoint.

    Args:
        optimizer: one optimizer, or an ``OptimizerList`` that joins the groups of several.
        replicated_ranks: the ranks that hold identical copies of the non-DTensor parameters.
        weights: if given, its ``state_dict`` and ``load_state_dict`` are called instead of the model's.
        is_whole_state: False if the ranks train state that is not in ``model`` and ``optimizer``.

    Attributes:
        shares_optimizer_state: whether ``replicated_ranks`` are known to have identical optimizer state too.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Any,
        replicated_ranks: tuple[int, ...],
        weights: Any = None,
        *,
        is_whole_state: bool = True,
    ) -> None:
        self._is_whole_state = is_whole_state
        self.model = model
        self.optimizer = optimizer
        held_tensors.watch(optimizer)
        self.replicated_ranks = replicated_ranks
        self._weights = weights
        self.shares_optimizer_state = is_stock(optimizer)
        self._canonical_fqn = ParameterNames(model).of
        self._initial_groups = self._group_counts()
        self.parameters: dict[str, torch.Tensor] = {}
        """The model's parameters by FQN, as of the last ``read``."""
        self._tree = ModuleTree(model, self._canonical_fqn)
        self._buffers = BufferShapes(model, self._canonical_fqn, self._tree.buffers())
        self._initial_shapes = _shapes(self._tree.parameters)
        self._dtypes = DtypeChanges(self._tree.parameters | self._tree.buffers())
        self._ties = Ties(self._tree.parameters | self._tree.buffers())
        self.loaded_in_place: set[KeyPath] = set()
        """The entries whose live tensors a resume overwrites, like the parameters. ``JobState`` sets them."""
        self.copied_on_load: set[KeyPath] = set()
        """The parts that copy each saved tensor to its device themselves. ``JobState`` sets them."""
        self.rearrange: Callable[[dict[str, Any]], None] = lambda saved: None
        """Moves the submodules to where they are in a saved state. ``JobState`` sets it."""
        self._buffer_names: set[str] = set()
        self.rnns = rnn_dropout.rnns_with_dropout(model.modules())
        """The modules with an RNG state of their own in cuDNN. ``JobState`` adds those of other models."""

    # --- saving ---------------------------------------------------------------------------------------

    def step_begins(self) -> None:
        """Call this if the state is read at the start of a step, and not at the end of the one before."""
        self._dtypes.is_in_step = True

    def step_ended(self) -> None:
        self._dtypes.step_ended(self._tree.parameters.values())

    def read(self) -> dict[str, Any]:
        """Return the state to checkpoint, without copying tensors."""
        has_dtypes_of_training = self._dtypes.are_from_training(self._tree.parameters.values())
        weights = self._read_weights()
        if has_dtypes_of_training:
            self._dtypes.update(weights)
        state = held_tensors.state_of(self.optimizer)
        names = self._param_group_fqns()
        by_index = {
            index: name
            for group, fqns in zip(state["param_groups"], names, strict=True)
            for index, name in zip(group["params"], fqns, strict=True)
        }
        groups = [group | {"params": fqns} for group, fqns in zip(state["param_groups"], names, strict=True)]
        by_name = {by_index.get(index, index): value for index, value in state["state"].items()}
        # Accelerate wraps the optimizer
        kind = type(getattr(self.optimizer, "optimizer", self.optimizer)).__name__
        counts = self._group_counts()
        added = self._added_parameter_names(names, counts)
        buffers = self._tree.buffers()
        optional: dict[str, list[Any]] = {
            RESHAPED_KEY: self._buffers.changed(weights, buffers),
            CONVERTED_KEY: self._dtypes.names,
            RETIED_KEY: self._ties.changed(self.parameters | buffers),
        }
        return {key: value for key, value in optional.items() if value} | {
            "model": weights,
            "optimizer": state | {"state": by_name, "param_groups": groups},
            "optimizer_class": kind,
            ADDED_PARAMS_KEY: [(name, self.parameters[name].requires_grad) for name in added],
            GROUP_COUNTS_KEY: counts,
        }

    def changes_in(self, state_dict: dict[str, Any]) -> dict[str, list[Any]]:
        """Name the tensors that training has reshaped, converted or retied, for ``load_from_peer``."""
        weights = {self._canonical_fqn(key): value for key, value in state_dict.items()}
        tree = self._tree if self._tree.is_current() else ModuleTree(self.model, self._canonical_fqn)
        buffers = self.buffers()
        changes: dict[str, list[Any]] = {
            RESHAPED_KEY: self._buffers.changed(weights, buffers),
            CONVERTED_KEY: self._dtypes.converted_in(weights),
            RETIED_KEY: self._ties.changed(tree.parameters | buffers),
        }
        return {key: names for key, names in changes.items() if names}

    def _read_weights(self) -> dict[str, Any]:
        """Return the model's state dict by FQN.

        Also updates ``parameters``, after any hooks have run. Those of FSDP2 replace the parameters.
        """
        # ``state_dict()`` is slow for thousands of modules. ``_tree`` caches its result while the model's
        # structure is unchanged, and returns None otherwise.
        found = self._tree.known_state_dict() if self._weights is None else None
        if found is None:
            found = {self._canonical_fqn(key): value for key, value in self._model_state_dict().items()}
            if not self._tree.is_current():
                self._tree = ModuleTree(self.model, self._canonical_fqn)
            if self._weights is None:
                self._tree.remember(found)
        self.parameters = self._tree.parameters
        return {key: value for key, value in found.items() if not is_lazy(value)}

    def _added_parameter_names(self, names_by_group: list[list[str]], counts: list[int]) -> list[str]:
        """Return the parameters of the groups that training has added with ``add_param_group``."""
        added: list[str] = []
        for groups_of_optimizer in _later_groups(names_by_group, counts, self._initial_groups):
            for group in groups_of_optimizer:
                added += group
        return added

    def describe_restructuring(self) -> str:
        """Return why the model with which training began could not load the last ``read``, or nothing."""
        before = self._initial_shapes
        now = _shapes(self.parameters)
        changed = before.keys() ^ now.keys() or [key for key in now if before[key] not in (None, now[key])]
        if not changed:
            return ""
        name = min(changed)
        if name not in before:
            verb = "added"
        elif name not in now:
            verb = "removed"
        else:
            verb = "resized"
        return f"training has {verb} the parameter {name!r}. Make that change before training starts"

    # --- queries of the snapshot code -----------------------------------------------------------------

    def parameters_in(self, module: nn.Module) -> Iterable[torch.Tensor]:
        """Like ``module.parameters()``. For the whole model, those of the last ``read``."""
        if module is not self.model:
            return list(module.parameters())
        return {id(parameter): parameter for parameter in self._tree.parameters.values()}.values()

    def buffers(self) -> dict[str, torch.Tensor]:
        named = self.model.named_buffers(remove_duplicate=False)
        return {self._canonical_fqn(key): tensor for key, tensor in named}

    def parameter_at(self, path: KeyPath) -> torch.Tensor | None:
        """Return the parameter for a key path such as ``("optimizer", "state", fqn, "exp_avg")``."""
        if path[0] == "model":
            return self.parameters.get(str(path[1]))
        if path[:2] == ("optimizer", "state"):
            return self.parameters.get(str(path[2]))
        return None

    def is_frozen_at(self, path: KeyPath) -> bool:
        """Return whether ``path`` is a frozen parameter or belongs to one, like ``weight.absmax``."""
        name = str(path[1]) if path[0] == "model" else ""
        while name and name not in self.parameters:
            name = name.rpartition(".")[0]
        return bool(name) and not self.parameters[name].requires_grad

    def is_read_to_host(self, path: KeyPath) -> bool:
        """Return whether a tensor may be read into host memory, because loading copies it to its device."""
        if path[0] == "model":
            return path[1] in self.parameters or path[1] in self._buffer_names or self.is_frozen_at(path)
        if path[:2] == ("optimizer", "state"):
            # A *paged* bitsandbytes optimizer keeps its state in unified memory, which PyTorch sees as host
            # memory. Checkpoints of an earlier release do not record which tensors those are.
            return all(map(is_paged, optimizers_in(self.optimizer)))
        return path[:2] in self.copied_on_load

    def holders_of(self, path: KeyPath) -> tuple[int, ...] | None:
        """Return the ranks that by design have the same plain tensor at ``path``, or None."""
        parameter = self.parameter_at(path)
        if parameter is None or is_dtensor(parameter):
            return None
        is_shared = path[0] == "model" or self.shares_optimizer_state
        return self.replicated_ranks if is_shared else None

    def compare_optimizers(self, gather: Callable[[Any], list[Any]]) -> None:
        """Stop sharing optimizer state if the ranks optimize different parameters. Collective."""
        optimized = set(map(id, parameters_of(self.optimizer)))
        layout = zlib.crc32(bytes(id(parameter) in optimized for parameter in self.model.parameters()))
        found = gather([self.shares_optimizer_state, layout])
        self.shares_optimizer_state = all(found[rank] == [True, layout] for rank in self.replicated_ranks)

    def is_distributed_over(self, ranks: int) -> bool:
        """Return whether the model is replicated or sharded across exactly ``ranks`` ranks."""
        meshes = [
            parameter.device_mesh.size() for parameter in self.model.parameters() if is_dtensor(parameter)
        ]
        return self._is_whole_state and ranks in (len(self.replicated_ranks), *meshes)

    def modules_with_unsaved_buffers(self) -> list[nn.Module]:
        """Return the modules that leave persistent buffers out of the model's state dict."""
        saved = set(map(id, self._model_state_dict().values()))
        return [
            module
            for module in self.model.modules()
            for name, buffer in module.named_buffers(recurse=False)
            if id(buffer) not in saved and name not in internals.non_persistent_buffers(module)
        ]

    # --- resuming -------------------------------------------------------------------------------------

    def materialize(
        self,
        saved: dict[str, Any],
        reshaped: Iterable[str] = (),
        converted: Iterable[str] = (),
        retied: Iterable[Any] = (),
    ) -> None:
        """Give the model the structure and the dtypes that training had given it when it was ``saved``."""
        retie(self.model, list(retied), self._canonical_fqn)
        prune_like(self.model, saved, self._canonical_fqn)
        live = {self._canonical_fqn(key): value for key, value in self._model_state_dict().items()}
        for name, value in live.items():
            if is_lazy(value) and isinstance(node := saved.get(name), TensorNode):
                value.materialize(tuple(node.shape))
        self._dtypes.repeat(converted, live, saved)
        self._buffers.reshape(reshaped, saved)
        self._buffer_names = set(self.buffers())

    def load_from_peer(self, state_dict: dict[str, Any], changes: dict[str, list[Any]]) -> None:
        """Load a peer's state dict as a resume would. This also undoes the changes that the peer lacks."""
        weights = {self._canonical_fqn(key): value for key, value in state_dict.items()}
        own = self.changes_in(self._model_state_dict())
        reshaped, converted = (
            sorted({*own.get(key, ()), *changes.get(key, ())}) for key in (RESHAPED_KEY, CONVERTED_KEY)
        )
        placeholders = {name: _placeholder(value) for name, value in weights.items()}
        retied = changes.get(RETIED_KEY, [])
        self.materialize(placeholders, reshaped, converted, retied)
        live = set(map(self._canonical_fqn, self._model_state_dict()))
        if name := min(live ^ weights.keys(), default=None):
            raise UsageError(f"only {'this model' if name in live else 'the peer'} has {name!r}")
        self.load_model({"model": weights})

    def describe_mismatch(self, current: dict[str, Any], saved: dict[str, Any]) -> str | None:
        """Describe how ``saved`` differs in keys, shapes or optimizer class. Returns None if it matches.

        ``saved`` has ``TensorNode`` placeholders instead of tensors.
        """
        live_weights = current["model"]
        saved_weights = saved["model"]
        if name := min(live_weights.keys() ^ saved_weights.keys(), default=None):
            return f"only {'this model' if name in live_weights else 'the checkpoint'} has {name!r}"
        if current["optimizer_class"] != saved["optimizer_class"]:
            return f"its optimizer is {saved['optimizer_class']}, not {current['optimizer_class']}"
        for name, node in saved_weights.items():
            if (saved_form := subclasses.describe(node)) != (form := subclasses.describe(live_weights[name])):
                return f"{name!r} is {saved_form} in the checkpoint and {form} in this model"
            shape = list(self.parameters[name].shape) if name in self.parameters else None
            if isinstance(node, TensorNode) and shape not in (None, node.shape):
                return f"{name!r} has shape {node.shape} in the checkpoint and {shape} in this model"
        return None

    def load_model(self, state: dict[str, Any]) -> None:
        live = self._model_state_dict()
        values = copy.copy(live)  # load_state_dict needs its _metadata
        for key, value in values.items():
            if not is_lazy(value):
                values[key] = state["model"][self._canonical_fqn(key)]
        with loadable_int8_layers(self.model):
            if self._weights is not None:
                self._weights.load_state_dict(values)
            else:
                load_weights(self.model, live, values)

    def load_optimizer(self, state: dict[str, Any], weights: dict[str, Any]) -> None:
        """Load optimizer state that is keyed by FQN, after adding the groups that training had added.

        Raises ``UsageError`` if the checkpoint's parameter groups do not match the optimizer's.

        ``weights`` has the ``TensorNode`` placeholders of the saved model.
        """
        saved = state["optimizer"]
        saved_groups = [group["params"] for group in saved["param_groups"]]
        counts = state[GROUP_COUNTS_KEY] or [len(saved_groups)]
        live_counts = self._group_counts()
        if len(counts) == len(live_counts):
            missing = _later_groups(saved_groups, counts, live_counts)
            for optimizer, later in zip(optimizers_in(self.optimizer), missing, strict=True):
                self._add_groups(optimizer, later, dict(state[ADDED_PARAMS_KEY] or ()))
        live_groups = self._param_group_fqns()
        if list(map(set, live_groups)) != list(map(set, saved_groups)):
            raise UsageError(
                f"its optimizer has parameter groups of {list(map(len, saved_groups))} parameters that "
                f"differ from this optimizer's {list(map(len, live_groups))}"
            )
        indices = {name: index for index, name in enumerate(name for group in live_groups for name in group)}
        groups = [
            group | {"params": [indices[name] for name in fqns]}
            for group, fqns in zip(saved["param_groups"], live_groups, strict=True)
        ]
        by_index = {indices.get(name, name): value for name, value in saved["state"].items()}
        # The script has changed the dtype of these parameters, so their optimizer state has to follow.
        converted = {
            index
            for name, index in indices.items()
            if isinstance(weights.get(name), TensorNode)
            and f"torch.{weights[name].dtype}" != str(self.parameters[name].dtype)
        }
        loaded = saved | {"state": by_index, "param_groups": groups}
        load_optimizer_state(self.optimizer, loaded, converted, is_placed=state.get(PLACED_KEY, False))

    def _group_counts(self) -> list[int]:
        return [len(inner.param_groups) for inner in optimizers_in(self.optimizer)]

    def _add_groups(self, optimizer: Any, missing: list[list[str]], added: dict[str, bool]) -> None:
        """Replay the ``add_param_group`` calls that were made before the checkpoint was saved."""
        names = {name for group in missing for name in group}
        # Any other missing group is an edit of the script, which the caller reports as a mismatch.
        if names and names <= added.keys() - {name for group in self._param_group_fqns() for name in group}:
            restore_groups(optimizer, [[self.parameters[name] for name in group] for group in missing])
            for name in names:
                self.parameters[name].requires_grad_(added[name])

    def _model_state_dict(self) -> Any:
        return self.model.state_dict(keep_vars=True) if self._weights is None else self._weights.state_dict()

    def _param_group_fqns(self) -> list[list[str]]:
        # Reversed, so that a tied parameter gets its first name.
        names = {id(parameter): name for name, parameter in reversed(self.parameters.items())}
        try:
            return [
                [names[id(parameter)] for parameter in group["params"]]
                for group in self.optimizer.param_groups
            ]
        except KeyError:
            raise UsageError(
                "the optimizer has a parameter that is not in the model; put all trained parameters in one "
                "module, and create the optimizer after fully_shard"
            ) from None


def _placeholder(value: Any) -> Any:
    if not isinstance(value, torch.Tensor) or is_lazy(value):
        return value
    return TensorNode("", 0, str(value.dtype).removeprefix("torch."), list(value.shape), None)


def _shapes(parameters: dict[str, torch.Tensor]) -> dict[str, torch.Size | None]:
    """Return the shape of each parameter by name.

    Ignores what ``materialize`` repeats: pruning, and the initialization of lazy modules.
    """
    return {
        name.removesuffix(internals.PRUNED_SUFFIXES[0]): None if is_lazy(parameter) else parameter.shape
        for name, parameter in parameters.items()
    }


def _later_groups(groups: list[list[str]], counts: list[int], skipped: list[int]) -> list[list[list[str]]]:
    """Divide ``groups`` among optimizers that have ``counts`` of them, and omit each one's first groups."""
    remaining = iter(groups)
    return [list(islice(remaining, count))[skip:] for count, skip in zip(counts, skipped, strict=True)]
