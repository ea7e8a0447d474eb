"""What a checkpoint records about its model besides the weights. Only exports read it.

``adapters.torch.state.description`` fills it in during training, so that an export needs neither the script
nor its framework. New fields need defaults, because older checkpoints lack them. A *key* is a name in the
checkpoint's ``model``.
"""

from __future__ import annotations

from typing import Any

from msgspec import Struct

DESCRIPTION_KEY = "description"
"""The entry of a saved state that holds a ``Description`` as JSON."""
COMPANION_FILES = ".procguard-tokenizer"
"""Names the kept copy of a Trainer's tokenizer and its model's custom code, which would bloat a snapshot."""


class FlatSlice(Struct, array_like=True):
    """The place of a tensor among the flat shards of DeepSpeed ZeRO 3 or FSDP1."""

    source: str
    """The name under which each rank has saved its shard."""
    group: int
    """An index into ``Description.groups``."""
    start: int
    """The tensor's first element in the concatenated shards."""
    shape: list[int]


class TransformersModel(Struct):
    config: dict[str, Any]
    prefix: str = ""
    """Begins the keys of this model, which may be a submodule."""
    generation_config: dict[str, Any] | None = None
    tied: list[str] = []
    """The names within this model that ``from_pretrained`` ties to another weight."""


class PeftModel(Struct):
    adapters: dict[str, dict[str, Any]]
    """The configuration of each adapter, by name."""
    prefix: str = ""
    is_injected: bool = False
    """Whether the adapters are in a plain model, whose names lack the prefix that ``PeftModel`` adds."""
    base_weights: list[str] = []
    """The names within this model, outside of the adapters, that may differ from the stored base model."""


class LightningModule(Struct):
    entries: bytes
    """A ``torch.save`` archive of the version and the hyperparameters. ProcGuard never unpickles it."""
    prefix: str = ""
    omitted: list[str] = []
    """The hyperparameters that are too large for a snapshot, or cannot be saved."""
    compiled: list[str] = []
    """The paths of the submodules that ``torch.compile`` has wrapped, which Lightning keeps in its keys."""
    merges_masks: bool = False
    """Whether ``ModelPruning`` makes its pruning permanent in Lightning's own checkpoints."""


class Description(Struct, omit_defaults=True):
    transformers: TransformersModel | None = None
    peft: PeftModel | None = None
    lightning: LightningModule | None = None
    flat: dict[str, FlatSlice] = {}
    groups: list[list[int]] = []
    """The ranks whose shards are concatenated, in order."""
    conversion: bytes | None = None
    """The packed ``Conversion`` of the Transformers model's weights."""
    problems: dict[str, str] = {}
    """Why one of the fields above could not be recorded, by its name."""
