"""Saves what a Lightning script adds to its checkpoints in ``on_save_checkpoint``.

ProcGuard's snapshots do not use Lightning's checkpoints, so they would lack that state. An *owner* is the
module, a callback or the precision plugin, if it overrides both this hook and ``on_load_checkpoint``.

To save, this module builds a dictionary like Lightning's checkpoint from the live state, and passes it to
each owner's save hook. The snapshot already holds the tensors that were in it before, so each of those is
stored only as its *path* of keys. To load, it builds that dictionary again from the restored state, replaces
the paths with its values, and passes the result to the load hooks.
"""

from __future__ import annotations

import logging
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Any, TypedDict

import torch

from procguard.adapters.torch import internals
from procguard.adapters.torch.one_world.trainer_session import named_by_class
from procguard.adapters.torch.state.engines import engine_state, local_tensors
from procguard.adapters.torch.state.object_values import decoded, encoded
from procguard.adapters.torch.state.optimizers import is_sharded
from procguard.adapters.torch.state.side_effects import AttributeBackup, TensorBackup
from procguard.adapters.torch.state.values import SCALARS
from procguard.arrays.dtensors import is_dtensor
from procguard.snapshots.state_keys import SAME_KEY
from procguard.system.logs import once_per_console

SAVE = "on_save_checkpoint"
LOAD = "on_load_checkpoint"

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class HooksRecord(TypedDict):
    checkpoint: Any
    """The checkpoint as the hooks left it, or None. Values that are saved elsewhere are paths."""
    failed: list[str]
    """The owners whose save hook has raised or has changed the weights, and is no longer called."""


class CheckpointHooks:
    """Calls the hooks with a checkpoint like Lightning's own, which shares the memory of the live state.

    A save hook without a load hook adds nothing that a resume could use. It typically exports a file, which
    must not happen in every snapshot, so it is never called. What the others do to the training state is
    undone.
    """

    record_type = HooksRecord

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._package = package_of(trainer)
        self._failed: list[str] = []
        self._is_first_call = True

    def save(self) -> HooksRecord:
        """Call the save hooks, return what they have added, and undo their side effects."""
        owners = [(name, owner) for name, owner in self._owners() if name not in self._failed]
        if not owners:
            return HooksRecord(checkpoint=None, failed=self._failed)
        attributes = AttributeBackup([self._trainer.lightning_module, *(owner for _, owner in owners)])
        # Copying a large state for every snapshot is too slow. Later calls detect a change of it, but cannot
        # undo it.
        tensors = self._back_up_tensors(may_copy_large=self._is_first_call)
        self._is_first_call = False
        checkpoint = self._live_checkpoint()
        originals = dict(_objects_in(checkpoint))  # keeps them alive, so that their IDs stay unique
        paths = {id(original): path for path, original in originals.items()}
        for name, owner in owners:
            try:
                self._call(owner, SAVE, checkpoint)
            except Exception as error:  # noqa: BLE001  # a plain run might never call this hook
                _log.warning("%s.%s raised %r, so snapshots lack its state", name, SAVE, error)
                self._failed.append(name)
        saved = encoded(_replace_with_paths(checkpoint, paths))
        attributes.restore()
        if tensors.has_changed():
            self._stop_calling([name for name, _ in owners], is_undone=tensors.restore())
            saved = None
        return HooksRecord(checkpoint=saved, failed=self._failed)

    def _stop_calling(self, names: list[str], *, is_undone: bool) -> None:
        self._failed = list(dict.fromkeys([*self._failed, *names]))
        _log.warning(
            "%s of %s changes the weights or the optimizer state, so snapshots no longer call it, and lack "
            "its state. %s. To have it saved, let the hook change copies",
            SAVE,
            " or ".join(names),
            "That change was undone" if is_undone else "That change could not be undone",
        )

    def _back_up_tensors(self, *, may_copy_large: bool) -> TensorBackup:
        states = [
            state
            for optimizer in self._trainer.optimizers
            for state in getattr(optimizer, "state", {}).values()
        ]
        leaves = [*local_tensors(self._trainer.strategy.model).values(), *internals.tree_leaves(states)]
        return TensorBackup(
            [leaf for leaf in leaves if isinstance(leaf, torch.Tensor)], may_copy_large=may_copy_large
        )

    def layout(self) -> HooksRecord:
        """Return a record that shows a resume how the saved tensors are sharded.

        The hooks may have side effects, so they run here only if their tensors may be sharded.
        """
        if not any(map(is_dtensor, self._trainer.lightning_module.parameters())):
            return HooksRecord(checkpoint=None, failed=[])
        record = self.save()
        self._failed = []
        return record

    def load(self, record: HooksRecord) -> list[str]:
        """Call the load hooks, and return the names of what could not be restored."""
        lost = [f"{name}.{SAVE}()" for name in record["failed"]]
        if record["checkpoint"] is None:
            return lost
        live = self._live_checkpoint()
        originals = dict(_objects_in(live))
        saved = decoded(record["checkpoint"], live, lost, f"{SAVE}()")
        checkpoint = _resolve_paths(saved, originals)
        module = self._trainer.lightning_module
        owners = dict(self._owners())
        attributes = AttributeBackup([module, *owners.values()])
        tensors = self._back_up_tensors(may_copy_large=True)
        module_first = sorted(owners, key=lambda name: owners[name] is not module)  # as in Lightning
        for name in module_first:
            if name not in record["failed"]:
                try:
                    self._call(owners[name], LOAD, checkpoint)
                except Exception as error:  # noqa: BLE001  # such as a hook that is new since the snapshot
                    lost.append(f"{name} ({LOAD} raised {error!r:.200})")
        # The job continues as if it had never stopped, and other parts have restored these exactly.
        attributes.restore(only_scalars=True)
        if tensors.has_changed() and not tensors.restore():
            lost.append(f"the weights, which {LOAD} has changed")
        return lost

    def _owners(self) -> Iterator[tuple[str, Any]]:
        """Yield the name and the object of everything that overrides both hooks."""
        trainer = self._trainer
        package = self._package
        module = trainer.lightning_module
        plugin = trainer.precision_plugin
        if _has_both_hooks(plugin, package.plugins.Precision):
            yield type(plugin).__name__, plugin
        yield from named_by_class(
            [callback for callback in trainer.callbacks if _has_both_hooks(callback, package.Callback)]
        ).items()
        if _has_both_hooks(module, package.LightningModule):
            yield type(module).__name__, module

    def _call(self, owner: Any, hook: str, checkpoint: dict[str, Any]) -> None:
        if isinstance(owner, self._package.Callback):
            getattr(owner, hook)(self._trainer, self._trainer.lightning_module, checkpoint)
        else:
            getattr(owner, hook)(checkpoint)

    def _live_checkpoint(self) -> dict[str, Any]:
        """Return a dictionary like Lightning's checkpoint, without copying tensors.

        Lightning's own function would gather sharded state, and call every save hook.
        """
        trainer = self._trainer
        module = trainer.lightning_module
        loops = ("fit_loop", "validate_loop", "test_loop", "predict_loop")
        # An *engine*, such as DeepSpeed, keeps its own shards, which the hooks do not receive.
        is_whole = engine_state(trainer.strategy.model, []) is None
        optimizers = [optimizer for optimizer in trainer.optimizers if is_whole and not is_sharded(optimizer)]
        checkpoint = {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "pytorch-lightning_version": self._package.__version__,
            "state_dict": module.state_dict() if is_whole else {},
            "loops": {name: getattr(trainer, name).state_dict() | {"state_dict": {}} for name in loops},
            "callbacks": {
                callback.state_key: state for callback in trainer.callbacks if (state := _state_of(callback))
            },
            "optimizer_states": [optimizer.state_dict() for optimizer in optimizers],
            "lr_schedulers": [_state_of(config.scheduler) for config in trainer.lr_scheduler_configs],
            "hyper_parameters": dict(module.hparams),
        }
        for component in filter(None, (trainer.precision_plugin, trainer.datamodule)):
            if state := _state_of(component):
                checkpoint[type(component).__qualname__] = state
        return dict(_mapped(checkpoint, lambda value: value))  # a hook may edit these containers


def _state_of(value: Any) -> Any:
    try:
        return value.state_dict()
    except Exception:  # noqa: BLE001  # a plain run might never call it, and a resume names it
        return {}


def package_of(trainer: Any) -> Any:
    """Return ``lightning.pytorch`` or ``pytorch_lightning``."""
    return sys.modules[type(trainer.state).__module__.partition(".trainer")[0]]


def _has_both_hooks(value: Any, base: type) -> bool:
    return all(getattr(type(value), name) is not getattr(base, name) for name in (SAVE, LOAD))


def _replace_with_paths(checkpoint: Any, paths: dict[int, str]) -> Any:
    """Return a copy in which each value whose ID is in ``paths`` is replaced by its path."""
    return _mapped(checkpoint, lambda value: {SAME_KEY: paths[id(value)]} if id(value) in paths else value)


def _resolve_paths(saved: Any, originals: dict[str, Any]) -> Any:
    """Undo ``_replace_with_paths``, given the live values by their paths."""
    return _mapped(saved, lambda value: originals.get(value[SAME_KEY]) if _is_path(value) else value)


def _is_path(value: Any) -> bool:
    return type(value) is dict and SAME_KEY in value


def _objects_in(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the path and the value of each leaf that is not a scalar."""
    if type(value) in (dict, OrderedDict, list):
        for key, item in enumerate(value) if type(value) is list else value.items():
            yield from _objects_in(item, f"{path}/{key}")
    elif type(value) not in SCALARS:
        yield path, value


def _mapped(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Copy the containers of a checkpoint, and convert its other values."""
    if type(value) is list:
        return [_mapped(item, convert) for item in value]
    if type(value) in (dict, OrderedDict) and not _is_path(value):
        return type(value)((key, _mapped(item, convert)) for key, item in value.items())
    return convert(value)
