"""Describes the live model for ``procguard checkpoints export``, without changing or running it.

These modules import no framework besides PyTorch, start no collective, and use no network.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec
from torch import nn

from procguard.adapters.torch.state.description.hugging_face import (
    describe_conversion,
    describe_peft,
    describe_transformers,
)
from procguard.adapters.torch.state.description.lightning import Hyperparameters
from procguard.adapters.torch.state.description.live_model import LiveModel
from procguard.containment.error_log import record_skipped_value
from procguard.snapshots.export.description import DESCRIPTION_KEY, Description


class ModelDescription:
    """The constructor examines ``model``, which has its wrappers, such as a DeepSpeed engine."""

    def __init__(self, model: nn.Module) -> None:
        self._description = Description()
        self._hyperparameters: Hyperparameters | None = None
        self._encoded = ""
        self._examine(LiveModel(model))
        self.entry()  # a slow first snapshot would delay the next ones

    def entry(self) -> dict[str, str]:
        """Return the entry of a saved state. It is one string, so that a snapshot need not traverse it."""
        with self._recording_problem("lightning"):
            if self._hyperparameters is not None and self._hyperparameters.have_changed():
                self._encoded = ""
                self._description.lightning = self._hyperparameters.describe()
        if not self._encoded:
            self._encoded = json.dumps(msgspec.to_builtins(self._description), separators=(",", ":"))
        return {DESCRIPTION_KEY: self._encoded}

    def _examine(self, model: LiveModel) -> None:
        description = self._description
        with self._recording_problem("flat"):
            description.flat, description.groups = model.flat_layout()
        with self._recording_problem("peft"):
            description.peft = describe_peft(model)
        with self._recording_problem("transformers"):
            description.transformers = describe_transformers(model)
        if description.transformers is not None and description.peft is None:  # adapters keep their names
            with self._recording_problem("conversion"):
                description.conversion = describe_conversion(model)
        with self._recording_problem("lightning"):
            self._hyperparameters = Hyperparameters.of(model)

    @contextmanager
    def _recording_problem(self, field: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001  # an export reports it, and training does not need it
            record_skipped_value(error)
            self._description.problems[field] = f"{type(error).__name__}: {error!s:.300}"
