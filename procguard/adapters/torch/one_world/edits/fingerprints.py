"""Short descriptions of the model and the data that a script starts with. They read only a small sample.

They are saved among the script's settings, so that a resume can tell that the script now loads another base
model or dataset.

An unseeded script initializes its weights differently in each process, which must not count as an edit. Such
a process has a random 64-bit seed, so a seed below ``RANDOM_SEEDS_FROM`` was set by the script.
"""

from __future__ import annotations

import sys
import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import torch
from torch import nn
from torch.nn.parameter import is_lazy
from torch.utils.data import IterableDataset, Subset, TensorDataset

from procguard.adapters.torch import internals
from procguard.adapters.torch.checkpointing.settings import RANDOM_SEEDS_FROM
from procguard.adapters.torch.state.data.tracker import sample_checksum
from procguard.adapters.torch.state.values import SCALARS

TENSORS_MAX = 64
SAMPLES_MAX = 8
RANDOM_SHARE_MAX = 0.25
"""This share of a pretrained model's matrices, such as a new head, may be initialized without a seed."""


_was_seeded: bool | None = None


def note_seed() -> None:
    """Remember whether the script has seeded PyTorch.

    Call before a Trainer is constructed. The Transformers Trainer sets a seed, too late for its model.
    """
    global _was_seeded  # noqa: PLW0603  # the RNG state belongs to the process
    if _was_seeded is None:
        _was_seeded = torch.initial_seed() < RANDOM_SEEDS_FROM


def was_seeded() -> bool:
    """Return whether the script itself has seeded PyTorch."""
    return bool(torch.initial_seed() < RANDOM_SEEDS_FROM) if _was_seeded is None else _was_seeded


class BaseModel(msgspec.Struct):
    """Checksums of a model's frozen weights, or of its initial weights if none are frozen."""

    name: str
    """The argument of ``from_pretrained``, if there is one."""
    is_frozen: bool
    is_seeded: bool
    checksums: dict[int, int]
    """By a checksum of each tensor's name and layout, so that only like tensors are compared."""

    @classmethod
    def of(cls, model: nn.Module) -> BaseModel:
        pretrained = [module for module in model.modules() if _name_of(module)]
        weights = {name: parameter for name, parameter in model.named_parameters() if not is_lazy(parameter)}
        # Both front ends have called ``note_seed``. The current seed may be the Trainer's own.
        is_seeded = bool(_was_seeded)
        # Only the weights that come from files are the same after a restart.
        if pretrained and not is_seeded:
            loaded = {id(parameter) for module in pretrained for parameter in module.parameters()}
            weights = {name: weight for name, weight in weights.items() if id(weight) in loaded}
        frozen = [name for name, weight in weights.items() if not weight.requires_grad]
        names = frozen or list(weights)
        checksums = {}
        # Prefer matrices, because biases and norms often begin with the same constants in every model.
        for name in spread([name for name in names if weights[name].dim() > 1] or names, TENSORS_MAX):
            tensors = _plain_tensors(weights[name])
            layout = name, [(tensor.dtype, tensor.shape) for tensor in tensors]
            checksums[zlib.crc32(repr(layout).encode())] = sample_checksum(tensors)
        return cls(" and ".join(dict.fromkeys(map(_name_of, pretrained))), bool(frozen), is_seeded, checksums)

    def differs_from(self, saved: BaseModel) -> bool:
        """Return whether the script starts from another model than the saved job did.

        Neither a new path to the same weights nor a new random initialization is a difference.
        """
        is_renamed = self.name != saved.name
        if not (comparable := self.checksums.keys() & saved.checksums.keys()):
            return is_renamed
        if not (is_renamed or self.is_frozen):
            return False  # only the initial values of trained weights can differ, and a resume replaces those
        changed = sum(self.checksums[key] != saved.checksums[key] for key in comparable)
        if self.is_seeded and saved.is_seeded:
            return changed > 0
        # Without a seed, only weights from files are reproducible, and even their model may have a new head.
        is_pretrained = bool(self.name)
        return is_pretrained and changed / len(comparable) > RANDOM_SHARE_MAX


def _name_of(module: nn.Module) -> str:
    return str(vars(module).get("name_or_path") or "")


def _plain_tensors(tensor: Any) -> list[torch.Tensor]:
    """Return this rank's memory of a tensor, which may be sharded or quantized."""
    if hasattr(tensor, "__tensor_flatten__"):
        inner = [getattr(tensor, name) for name in tensor.__tensor_flatten__()[0]]
        return [plain for part in inner if isinstance(part, torch.Tensor) for plain in _plain_tensors(part)]
    tensor = getattr(tensor, "ds_tensor", tensor)
    return [] if tensor.is_meta or not tensor.numel() else [tensor.data.as_subclass(torch.Tensor)]


def describe_dataset(dataset: Any) -> str:
    """Return a text with the dataset's length and, if possible, a checksum of a few samples.

    Samples are read only where that runs none of the script's code, which could draw random numbers.
    """
    if issubclass(type(dataset), IterableDataset) or not hasattr(type(dataset), "__len__"):
        return "a stream"
    if type(dataset) is Subset:  # the check of a resume reports other indices
        return f"{len(dataset)} of {describe_dataset(dataset.dataset)}"
    if type(dataset) in (list, tuple, TensorDataset):
        samples = [dataset[index] for index in spread(range(len(dataset)), SAMPLES_MAX)]
    elif is_arrow_dataset(dataset):
        table = dataset.data
        samples = [table.slice(index, 1).to_pydict() for index in spread(range(len(table)), SAMPLES_MAX)]
    else:
        return f"{len(dataset)} samples"
    leaves = internals.tree_leaves(
        [dict(sample) if isinstance(sample, Mapping) else sample for sample in samples]
    )
    # A script may order its columns by a set, which differs in each process.
    checksum = sum(
        zlib.crc32(ascii(leaf).encode()) if type(leaf) in SCALARS else sample_checksum([leaf])
        for leaf in leaves
    )
    return f"{len(dataset)} samples with checksum {checksum % 2**32:08x}"


def is_arrow_dataset(dataset: Any) -> bool:
    return isinstance(dataset, getattr(sys.modules.get("datasets.arrow_dataset"), "Dataset", ()))


def spread(items: Sequence[Any], limit: int) -> list[Any]:
    """Return at most ``limit`` evenly spaced items."""
    count = min(limit, len(items))
    return [items[index * len(items) // count] for index in range(count)]
