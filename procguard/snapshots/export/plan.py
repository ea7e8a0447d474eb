"""``Export``: the files of one format, which are planned completely before the first is written."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, BinaryIO

from procguard.snapshots.export.model import StoredModel
from procguard.snapshots.export.safetensors_file import write_safetensors
from procguard.snapshots.export.tensors import Reader, Tensor
from procguard.system.text import join_names

ONLY_FILE = "model"
"""The name in ``Export.files`` for a format that is not a directory."""


@dataclass
class Export:
    files: dict[str, Callable[[BinaryIO, Reader], object]] = field(default_factory=dict)
    """The function that writes each file, by its relative path."""
    tensors: list[Tensor] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    """The keys whose values the format cannot hold."""
    warnings: list[str] = field(default_factory=list)

    def add_json(self, name: str, content: Any) -> None:
        self.files[name] = lambda file, _: file.write(f"{json.dumps(content, indent=2)}\n".encode())

    def add_safetensors(self, name: str, tensors: Mapping[str, Tensor], step: int) -> None:
        self.tensors += tensors.values()
        self.files[name] = partial(write_safetensors, tensors, step)

    def warn_of_weights_outside(self, model: StoredModel, prefix: str) -> None:
        if outside := [key for key in model.tensors if not key.startswith(prefix)]:
            self.warnings.append(f"exported only the submodule {prefix[:-1]}, without {join_names(outside)}.")


def plan_safetensors(model: StoredModel) -> Export:
    """Plan one file with the model's state dict. Tied weights appear under each of their keys."""
    export = Export(skipped=sorted(model.other_values))
    export.add_safetensors(ONLY_FILE, model.tensors, model.step)
    if export.skipped:
        export.warnings.append(
            f"omitted {join_names(export.skipped)}: not tensors. Load the file with strict=False."
        )
    if model.description is not None and model.description.peft is not None:
        export.warnings.append("peft cannot load this file as an adapter. For that, pass --format peft.")
    return export
