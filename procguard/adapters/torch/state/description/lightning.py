"""Records the arguments with which ``load_from_checkpoint`` constructs a ``LightningModule``.

``snapshots.export.lightning`` needs them to turn a checkpoint into Lightning's format without the script. A
value that ``_Trial`` rejects is *omitted*, and the export then tells the user to pass it as an argument.
"""

from __future__ import annotations

import io
import pickle  # noqa: TID251  # only writes, because Lightning's format is a pickle
import sys
from types import FunctionType
from typing import Any

import torch

from procguard.adapters.torch import internals
from procguard.adapters.torch.state.description.live_model import LiveModel, Submodule, is_instance
from procguard.adapters.torch.state.values import SCALARS
from procguard.snapshots.export.description import LightningModule

PACKAGES = ("lightning.pytorch", "pytorch_lightning")
VALUE_BYTES_MAX = 256 << 10
"""Every snapshot holds the hyperparameters, and one of them may be a whole network or dataset."""


class Hyperparameters:
    def __init__(self, model: LiveModel, found: Submodule, package: str) -> None:
        self._prefix = found.prefix
        self._module = found.module
        self._version = sys.modules[package].__version__
        self._scalars: dict[str, Any] | None = None
        inner = set(map(id, found.module.modules()))
        compiled = model.modules(
            lambda module: id(module) in inner and is_instance(module, *internals.COMPILED_MODULE)
        )
        self._compiled = [wrapper.prefix.removeprefix(found.prefix) for wrapper in compiled]
        """The compiled submodules, whose keys have a prefix that ProcGuard's checkpoints omit."""

    @classmethod
    def of(cls, model: LiveModel) -> Hyperparameters | None:
        """Return None if the model has no ``LightningModule``."""
        for found in model.modules(_package_of):
            return cls(model, found, _package_of(found.module))
        return None

    def have_changed(self) -> bool:
        """Return whether a value, such as an annealed temperature, has changed since the last call."""
        before = self._scalars
        # Reading OmegaConf's containers would run their resolvers.
        values = self._module.hparams if isinstance(self._module.hparams, dict) else {}
        self._scalars = {name: value for name, value in values.items() if type(value) in SCALARS}
        return self._scalars != before

    def describe(self) -> LightningModule:
        values = self._module.hparams
        entries = {"pytorch-lightning_version": self._version}
        omitted = []
        if is_instance(values, "omegaconf", "Container"):
            entries |= {"hyper_parameters": values, "hparams_type": type(values)}
        elif values:
            omitted = [name for name, value in values.items() if not _fits(value)]
            entries["hyper_parameters"] = {name: values[name] for name in values if name not in omitted}
        if values:
            entries["hparams_name"] = getattr(self._module, "_hparams_name", None)
        archive = io.BytesIO()
        torch.save(entries, archive)
        return LightningModule(
            archive.getvalue(),
            self._prefix,
            list(map(str, omitted)),
            self._compiled,
            _merges_masks(self._module),
        )


def _merges_masks(module: Any) -> bool:
    """Return whether ``ModelPruning`` would multiply the masks into the weights of a checkpoint."""
    callbacks = getattr(vars(module).get("_trainer"), "callbacks", ())
    return any(vars(callback).get("_make_pruning_permanent") for callback in callbacks)


def _package_of(module: Any) -> str:
    return next((package for package in PACKAGES if is_instance(module, package, "LightningModule")), "")


def _fits(value: Any) -> bool:
    try:
        _Trial().dump(value)
    except Exception:  # noqa: BLE001  # an object can reject pickling with any error
        return False
    return True


class _Trial(pickle.Pickler):
    """Raises as soon as a value proves too large, or needs ProcGuard or other ranks. Copies no tensor."""

    def __init__(self) -> None:
        self._size = 0
        super().__init__(self, pickle.HIGHEST_PROTOCOL)

    def write(self, content: Any) -> None:
        self._count(memoryview(content).nbytes)

    def persistent_id(self, value: Any) -> int | None:
        if isinstance(value, torch.Tensor):
            self._count(value.untyped_storage().nbytes())
        owner = value if isinstance(value, (type, FunctionType)) else type(value)
        if str(owner.__module__).startswith(("procguard.", "torch.distributed.", "deepspeed.")):
            raise pickle.PicklingError
        # Any ID but None keeps pickle from writing the storage, whose size was counted with its tensor.
        return 0 if torch.is_storage(value) else None

    def _count(self, size: int) -> None:
        self._size += size
        if self._size > VALUE_BYTES_MAX:
            raise pickle.PicklingError
