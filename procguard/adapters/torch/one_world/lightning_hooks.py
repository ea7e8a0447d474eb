"""Saves what a Lightning script adds to its checkpoints in ``on_save_checkpoint``."""

from __future__ import annotations

import logging
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, TypedDict

from procguard.adapters.torch.state.engines import engine_state
from procguard.adapters.torch.state.object_values import decoded, encoded
from procguard.adapters.torch.state.optimizers import is_sharded
from procguard.adapters.torch.state.values import SCALARS
from procguard.arrays.dtensors import is_dtensor
from procguard.system.logs import once_per_console

SAVE, LOAD = "on_save_checkpoint", "on_load_checkpoint"
SAME_KEY = "__procguard_same_as__"

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class HooksRecord(TypedDict):
    checkpoint: Any
    """The checkpoint as the hooks left it, or None. Values that other parts hold are replaced by paths."""
    failed: list[str]


class CheckpointHooks:
    """Calls the hooks with a checkpoint like Lightning's own, which shares the memory of the live state.

    A save hook without a load hook adds nothing that a resume could use. It typically exports a file, which
    must not happen in every snapshot, so it is never called.
    """

    record_type = HooksRecord

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._package = sys.modules[_package_of(trainer)]
        self._failed: list[str] = []

    def save(self) -> HooksRecord:
        hooks = [(name, hook) for name, hook in self._hooks(SAVE) if name not in self._failed]
        if not hooks:
            return HooksRecord(checkpoint=None, failed=self._failed)
        checkpoint = self._checkpoint()
        originals = dict(_objects_in(checkpoint))  # keeps them alive, so that their IDs stay unique
        paths = {id(each): path for path, each in originals.items()}
        for name, hook in hooks:
            try:
                hook(checkpoint)
            except Exception as error:  # noqa: BLE001  # a plain run might never call this hook
                _log.warning("%s.%s raised %r, so snapshots lack its state", name, SAVE, error)
                self._failed.append(name)
        shortened = _mapped(
            checkpoint, lambda each: {SAME_KEY: paths[id(each)]} if id(each) in paths else each
        )
        return HooksRecord(checkpoint=encoded(shortened), failed=self._failed)

    def layout(self) -> HooksRecord:
        """The hooks may have side effects, so they run here only if their tensors may be sharded."""
        if not any(map(is_dtensor, self._trainer.lightning_module.parameters())):
            return HooksRecord(checkpoint=None, failed=[])
        record, self._failed = self.save(), []
        return record

    def load(self, record: HooksRecord) -> list[str]:
        lost = [f"{name}.{SAVE}()" for name in record["failed"]]
        if record["checkpoint"] is None:
            return lost
        live = self._checkpoint()
        originals = dict(_objects_in(live))
        saved = decoded(record["checkpoint"], live, lost, f"{SAVE}()")
        checkpoint = _mapped(saved, lambda each: originals.get(each[SAME_KEY]) if _is_path(each) else each)
        for name, hook in reversed(list(self._hooks(LOAD))):  # as in Lightning, the module comes first
            if name not in record["failed"]:
                try:
                    hook(checkpoint)
                except Exception as error:  # noqa: BLE001  # such as a hook that is new since the snapshot
                    lost.append(f"{name} ({LOAD} raised {error!r:.200})")
        return lost

    def _hooks(self, name: str) -> Iterator[tuple[str, Callable[[dict[str, Any]], object]]]:
        trainer, package = self._trainer, self._package
        module, plugin = trainer.lightning_module, trainer.precision_plugin
        callbacks = [each for each in trainer.callbacks if _has_both_hooks(each, package.Callback)]
        if _has_both_hooks(plugin, package.plugins.Precision):
            yield type(plugin).__name__, getattr(plugin, name)
        for each in reversed(callbacks) if name == LOAD else callbacks:
            yield each.state_key, partial(getattr(each, name), trainer, module)
        if _has_both_hooks(module, package.LightningModule):
            yield type(module).__name__, getattr(module, name)

    def _checkpoint(self) -> dict[str, Any]:
        """Lightning's own would gather sharded state, and call every save hook."""
        trainer = self._trainer
        module, loops = trainer.lightning_module, ("fit_loop", "validate_loop", "test_loop", "predict_loop")
        is_whole = engine_state(trainer.strategy.model, []) is None
        optimizers = [each for each in trainer.optimizers if is_whole and not is_sharded(each)]
        checkpoint = {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "pytorch-lightning_version": self._package.__version__,
            "state_dict": module.state_dict() if is_whole else {},
            "loops": {name: getattr(trainer, name).state_dict() | {"state_dict": {}} for name in loops},
            "callbacks": {each.state_key: state for each in trainer.callbacks if (state := _state_of(each))},
            "optimizer_states": [each.state_dict() for each in optimizers],
            "lr_schedulers": [_state_of(each.scheduler) for each in trainer.lr_scheduler_configs],
            "hyper_parameters": dict(module.hparams),
        }
        for each in filter(None, (trainer.precision_plugin, trainer.datamodule)):
            if state := _state_of(each):
                checkpoint[type(each).__qualname__] = state
        return dict(_mapped(checkpoint, lambda each: each))  # a hook may edit these containers


def _state_of(value: Any) -> Any:
    try:
        return value.state_dict()
    except Exception:  # noqa: BLE001  # a plain run might never call it, and a resume names it
        return {}


def _package_of(trainer: Any) -> str:
    """Return ``lightning.pytorch`` or ``pytorch_lightning``."""
    return str(type(trainer.fit_loop).__mro__[-2].__module__.partition(".loops")[0])


def _has_both_hooks(value: Any, base: type) -> bool:
    return all(getattr(type(value), name) is not getattr(base, name) for name in (SAVE, LOAD))


def _is_path(value: Any) -> bool:
    return type(value) is dict and SAME_KEY in value


def _objects_in(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    if type(value) in (dict, OrderedDict, list):
        for key, each in enumerate(value) if type(value) is list else value.items():
            yield from _objects_in(each, f"{path}/{key}")
    elif type(value) not in SCALARS:
        yield path, value


def _mapped(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Copy the containers of a checkpoint, and convert its other values."""
    if type(value) is list:
        return [_mapped(each, convert) for each in value]
    if type(value) in (dict, OrderedDict) and not _is_path(value):
        return type(value)((key, _mapped(each, convert)) for key, each in value.items())
    return convert(value)
